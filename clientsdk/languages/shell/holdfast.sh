# shellcheck shell=sh disable=SC2016,SC2030,SC2031
# Holdfast: locks over HTTP. To be sourced by any POSIX shell on Linux. Needs curl, awk, setsid and timeout.
#
#   holdfast_lock NAME [--wait SECONDS] [--ttl SECONDS] -- COMMAND...
#
# runs the program COMMAND while it holds the lock, with the fencing token in HOLDFAST_TOKEN, and returns its exit code.
# 75: others have the lock. 69: the service is unavailable, or refuses. 143: the lock was lost, and COMMAND was stopped.

holdfast_lock() ( # a subshell: options, variables and traps are its own
  set +aeufC
  unset IFS
  # The variables of this file, such as $token, may be in the caller's environment. The job gets the caller's values.
  _holdfast_exported=$(awk 'BEGIN { for (name in ENVIRON) if (name ~ /^[a-z][a-z_]*$/) print name }')
  for _holdfast_name in $_holdfast_exported; do eval "_holdfast_saved_$_holdfast_name=\$$_holdfast_name"; done
  name=$1 wait=0 ttl=30
  [ $# -eq 0 ] || shift
  while [ "$1" = --wait ] || [ "$1" = --ttl ]; do
    case $2 in '' | *[!0-9]*) break ;; esac
    seconds=${2#"${2%%[!0]*}"} # A leading zero would make it octal.
    [ ${#seconds} -le 10 ] || seconds=9999999999
    if [ "$1" = --wait ]; then wait=$((seconds * 1000)); else ttl=$((seconds + 0)); fi
    shift 2
  done
  if [ "$1" != -- ] || [ $# -lt 2 ]; then
    echo 'usage: holdfast_lock NAME [--wait SECONDS] [--ttl SECONDS] -- COMMAND...' >&2
    exit 64
  fi
  shift
  ttl=$((ttl * 1000)) # All times are in milliseconds from here on.
  directory=$(mktemp -d) && mkfifo "$directory/messages" "$directory/response" "$directory/lifeline" || exit 69
  # The supervisor waits for one thing only: lines on descriptor 9. It goes on if this shell is killed.
  exec 9<>"$directory/messages"
  trap 'echo signal >&9' HUP INT TERM
  _holdfast_supervise "$@" &
  supervisor=$!
  while # A signal ends "wait", too.
    wait "$supervisor"
    code=$?
    kill -0 "$supervisor" 2>/dev/null
  do :; done
  exit "$code"
) 7<&0

_holdfast_supervise() {
  stream=0 curl='' job='' code='' lost='' stopping='' known=''
  trap 'stopping=1' HUP TERM # If all processes get the signal, as from systemd, the job's end may be reported first.
  if _holdfast_acquire; then
    _holdfast_start "$@"
    _holdfast_keep
    if [ -z "$lost" ] || _holdfast_stop; then _holdfast_release; fi
    _holdfast_close
    echo >&8
  fi
  rm -rf "$directory"
  exit "$code"
}

# Requests the lock until it is granted. Sets $id, $secret and $until, or else $code.
_holdfast_acquire() {
  json=$(printf %s "$name" | sed 's/["\\]/\\&/g')
  _holdfast_now
  free=$((now + wait)) pause=100 least=0 mode=', "resumable": true' key=''
  end=$((free + 15000)) # It retries so much longer while the service is unavailable.
  while :; do
    [ "$key" ] || read -r key </proc/sys/kernel/random/uuid
    _holdfast_now
    left=$((free - now < least ? least : free - now > 240000 ? 240000 : free - now))
    _holdfast_open hold "header = Idempotency-Key:$key" -d "{\"name\": \"$json\", \"ttl_ms\": $ttl, \"wait_ms\": $left$mode}"
    _holdfast_next $((now + left + 5000))
    after=$((pause + $(od -An -N2 -tu2 /dev/urandom) % pause))
    if [ "$kind" = granted ]; then
      # Without a secret the hold cannot be resumed, and hanging up releases it.
      id=$(_holdfast_field lock_id) secret=$(_holdfast_field secret) token=$(_holdfast_field token) until=0
      _holdfast_extend
      if [ -z "$secret" ] || [ $((until - now)) -gt $((ttl / 3)) ]; then return 0; fi
      # The grant took long. A copy of the request gets the same grant, with a fresh count of its time.
      after=0 data='the grant arrived too late for its TTL'
    fi
    _holdfast_close
    case $status in 409) key='' ;; esac # That request has ended.
    case $kind:$status:$data in
      signal:*) code=143 && return 1 ;;
      *:400:*resumable*) if [ "$mode" ]; then mode='' && continue; else break; fi ;; # a router of release 0.4.0
      *:409:*'"lock-timeout"'*) if [ "$left" -eq 240000 ]; then continue; else break; fi ;;
      *:409:*'"not-held"'* | *:409:*'"lock-lost"'*) ;;
      *) case $status in '' | 000 | 200 | 429 | 50[234]) ;; *) break ;; esac ;;
    esac
    retry_after=$(_holdfast_field retry_after_ms)
    after=$((after + ${retry_after:-0})) failure=$data
    [ $((now + after)) -lt "$end" ] || break
    _holdfast_next $((now + after))
    [ "$kind" != signal ] || { code=143 && return 1; }
    pause=$((pause < 3000 ? pause * 2 : pause)) least=1000 # An earlier attempt may still hold the lock.
  done
  echo "holdfast: $name: ${data:-${failure:-no answer (status ${status:-000})}}" >&2
  case $data in *'"lock-timeout"'*) code=75 ;; *) code=69 ;; esac
  return 1
}

# Starts the command in a session of its own, and a watchdog that kills it if the supervisor dies.
_holdfast_start() {
  exec 8<>"$directory/lifeline" # It carries the job's process id, and a second line when all is well.
  mark=HOLDFAST_JOB_${key##*-}
  setsid sh -c '{
    if read -r job && ! read -r _; then
      kill -s KILL -- "-$job"
      kill -s KILL $(grep -lsF "$2=" /proc/[0-9]*/environ | tr -c 0-9 " ")
    fi
    rm -rf "$1"
  } <&7 &' holdfast "$directory" "$mark" >/dev/null 2>&1 7<"$directory/lifeline" 8>&- 9<&-
  _holdfast_exec env "$mark=1" "HOLDFAST_TOKEN=$token" setsid sh -c '
    echo $$ >&8
    exec 8>&-
    _holdfast_messages=$1
    shift
    trap : TERM
    "$@"
    code=$?
    echo ended 1<>"$_holdfast_messages"
    exit "$code"' holdfast "$directory/messages" "$@" <&7 &
  job=$!
  exec 7<&-
}

# Becomes a program that has the caller's environment.
_holdfast_exec() {
  for _holdfast_name in $_holdfast_exported; do
    eval "_holdfast_value=\$_holdfast_saved_$_holdfast_name"
    eval "[ \"\$$_holdfast_name\" = \"\$_holdfast_value\" ] || $_holdfast_name=\$_holdfast_value"
  done
  exec "$@" 7<&- 9<&-
}

# Follows the events until the job has ended or the lock is lost. Resumes the hold when a stream ends or falls behind.
_holdfast_keep() {
  notice=$((ttl < 5000 ? ttl / 5 : 1000)) # The job is told so long before the lease ends.
  while :; do
    if [ "$secret" ] && [ "$now" -ge "$due" ]; then
      _holdfast_open hold/resume "data = {\"lock_id\":\"$id\",\"secret\":\"$secret\",\"ttl_ms\":$ttl}"
      due=$((now + (until - now < 1000 ? 500 : until - now > 10000 ? 5000 : (until - now) / 2)))
    fi
    limit=$((until - notice))
    if [ "$secret" ] && [ "$due" -lt "$limit" ]; then limit=$due; fi
    if [ "$code" ] && [ $((now + 100)) -lt "$limit" ]; then limit=$((now + 100)); fi
    _holdfast_next "$limit"
    [ "$now" -lt "$until" ] || kind=late
    case $kind:${secret:+resumable}:$status:$data in
      kept:*) _holdfast_extend ;;
      signal:*) stopping=1 && _holdfast_signal TERM CONT ;;
      ended:* | late:* | :*) ;;
      *:resumable:40[13]:*) lost=${data:-status $status} ;;
      lost:resumable::*'"reason":"left"'* | end:resumable:* | problem:resumable:*)
        due=$((sent + (ttl < 10000 ? ttl / 15 : 700)))
        ;;
      *) lost=${data:-the connection broke} ;;
    esac
    if [ -z "$code" ] && { [ "$kind" = ended ] || ! kill -0 "$job" 2>/dev/null; }; then
      wait "$job"
      code=$?
    fi
    [ "$now" -lt $((until - notice)) ] || lost=${lost:-no router has answered in time}
    [ -z "$lost" ] || return
    # A command that ends by itself may leave a daemon. After a signal the lock is kept until the last process has ended.
    if [ "$code" ] && { [ -z "$stopping" ] || ! _holdfast_find; }; then return; fi
  done
}

# Stops the job after a loss: with TERM, and with KILL a second later or when the lease ends. Fails if a process
# survives, such as one of another user: then the lock must not pass on before its deadline.
_holdfast_stop() {
  echo "holdfast: $name is lost: $lost" >&2
  code=143 limit=$((now + 1000 < until - 100 ? now + 1000 : until - 100))
  _holdfast_signal TERM CONT
  while _holdfast_now && [ "$now" -lt "$limit" ] && _holdfast_find; do sleep 0.02; done
  while _holdfast_signal KILL && _holdfast_now && [ "$now" -lt $((limit + 5000)) ]; do sleep 0.02; done
  ! _holdfast_find
}

# Sends signals to all processes of the job. Fails if there are none.
_holdfast_signal() {
  _holdfast_find || return
  # shellcheck disable=SC2086
  for signal; do kill -s "$signal" $known 2>/dev/null; done
  return 0
}

# Sets $known to the living processes of the job: those in its session, those with its mark in their environment, those
# found before, and all their descendants. Fails if there are none.
_holdfast_find() {
  trap '' HUP TERM # A scan that was killed would find nothing.
  # A process may start a child and end during a scan, which then misses both.
  _holdfast_scan || _holdfast_scan
  trap 'stopping=1' HUP TERM
  [ "$known" ]
}

_holdfast_scan() {
  marked=$(grep -lsF "$mark=" /proc/[0-9]*/environ | tr -c 0-9 ' ')
  known=$(cat /proc/[0-9]*/stat 2>/dev/null | awk -v job="$job" -v roots="$known $marked" '
    { pid = $1; sub(/.*\) /, "") }
    # A process whose main thread has ended looks like a zombie, but has more than one thread.
    $1 != "Z" || $18 > 1 { parent[pid] = $2; if ($4 == job || pid == job) found[pid] = 1 }
    END {
      for (i = split(roots, root, " "); i > 0; i--) if (root[i] in parent) found[root[i]] = 1
      do {
        more = 0
        for (pid in parent) if (!(pid in found) && (parent[pid] in found)) more = found[pid] = 1
      } while (more)
      for (pid in found) printf "%s ", pid
    }')
  [ "$known" ]
}

# If no attempt succeeds within two seconds, the lock expires.
_holdfast_release() {
  _holdfast_now
  end=$((now + 2000))
  while [ "$now" -lt "$end" ]; do
    _holdfast_open release "data = {\"lock_id\":\"$id\"${secret:+,\"secret\":\"$secret\"}}"
    while _holdfast_next "$end" && [ "$kind" ] && [ "$kind" != end ]; do :; done
    case ${secret:+resumable}:$status in resumable:000 | resumable:429 | resumable:5??) sleep 0.2 ;; *) return ;; esac
  done
}

# Takes over the time in an event. Counted from the request, an event that arrives late does no harm.
_holdfast_extend() {
  left=$(_holdfast_field expires_in_ms)
  if [ "$secret" ]; then left=$((sent + left)); else left=$((now + left)); fi
  until=$((left > until ? left : until))
  due=$(((now + until) / 2)) # when to replace the stream
}

# Sends a request in place of the one before. Its events become messages "STREAM KIND DATA", its end "STREAM end BODY".
# Takes a path, a line of curl's configuration whose value has no blanks, and arguments for curl.
_holdfast_open() {
  _holdfast_close
  _holdfast_now
  sent=$now path=$1 setting=$2
  shift 2
  (
    trap '' HUP TERM # Only the supervisor hangs up, when the job has stopped.
    # Keys and secrets are not among the arguments, which all users can see.
    exec curl -sN -K - -w '\nstatus: %{http_code}\n' -H 'Content-Type: application/json' "$@" \
      "$HOLDFAST_HTTP_URL/v1/$path" <<END
header = "Authorization: Bearer $HOLDFAST_API_KEY"
$setting
END
  ) >"$directory/response" 7<&- 8>&- 9<&- &
  curl=$!
  (
    trap '' HUP TERM
    exec <"$directory/response" >"$directory/messages" 7<&- 8>&- 9<&-
    body='' status=000
    while read -r line; do
      case $line in
        'event: '*) kind=${line#*: } ;;
        'data: '*) printf '%s\n' "$stream $kind ${line#*: }" || exit ;;
        'status: '*) status=${line#*: } ;;
        '{'*) body=$line ;;
      esac
    done
    printf '%s\n' "$stream end $status $body"
  ) &
  relay=$!
}

# Hangs up. Messages of that stream are ignored from now on.
_holdfast_close() {
  if [ "$curl" ]; then
    # shellcheck disable=SC2086
    kill -s KILL $curl $relay 2>/dev/null
    wait "$curl" "$relay" 2>/dev/null
  fi
  curl='' stream=$((stream + 1))
}

# Waits for a message until the given time. Sets $kind (empty if none came), $data, $status of a refusal, and $now.
_holdfast_next() {
  kind='' data='' status=''
  while _holdfast_now && [ "$now" -lt "$1" ]; do
    slice=$(($1 - now < 5000 ? $1 - now + 1000 : 6000)) # at most 5 s, because timers stand still during sleep
    message=$(timeout "$((slice / 1000 - 1)).${slice#?}" sh -c 'read -r line; printf %s "$line"' <&9 8>&-)
    case $message in
      signal | ended) kind=$message ;;
      "$stream end "*)
        wait "$curl" "$relay"
        data=${message#* end } curl=''
        kind=end status=${data%% *} data=${data#???} data=${data# }
        ;;
      "$stream "*)
        message=${message#* }
        kind=${message%% *} data=${message#* }
        [ "$kind" != problem ] || status=$(_holdfast_field status)
        ;;
      *) continue ;;
    esac
    _holdfast_now
    return
  done
}

# Prints a number or a plain string of the JSON in $data.
_holdfast_field() {
  case $data in *"\"$1\":"*) ;; *) return ;; esac
  value=${data#*"\"$1\":"}
  value=${value# }
  value=${value#\"}
  printf %s "${value%%[\",\}]*}"
}

# Sets $now, by a clock that nobody sets and that runs while the machine sleeps.
_holdfast_now() {
  read -r now _ </proc/uptime
  now=$((${now%.*} * 1000 + 1${now#*.}0 - 1000))
}
