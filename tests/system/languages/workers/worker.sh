. "$(dirname "$0")/holdfast.sh"

# The job waits for the end of its input, because polling for the file would need new processes.
holdfast_lock "$1" --wait 600 --ttl "$2" -- \
  sh -c 'trap "echo lost; exit" TERM; echo "held $HOLDFAST_TOKEN"; read -r line || true' && echo released
