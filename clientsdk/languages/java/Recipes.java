import java.io.IOException;
import java.lang.System.Logger.Level;
import java.net.URLEncoder;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.time.ZoneOffset;
import java.util.ArrayList;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/** Scheduled jobs and leader elections. Threads may share it. It must be in the package of {@link Holdfast}. */
public final class Recipes {
    /** The TTL of a run until its grant has arrived, in milliseconds. No request can find the grant of an interrupted call. */
    private static final long FIRST_TTL = 10_000;
    /** A router reports an outage sooner, so a request that lasts longer has waited for another holder. */
    private static final long QUEUED_MIN = 10_000;

    private final Holdfast holdfast;

    public Recipes(Holdfast holdfast) {
        this.holdfast = Objects.requireNonNull(holdfast, "holdfast must not be null");
    }

    /** When and how a job runs. Each {@code with} method returns a copy. The service checks the values. */
    public static final class Job {
        private static final List<String> WEEKDAYS = List.of("sun", "mon", "tue", "wed", "thu", "fri", "sat");
        /** One item of a list of weekdays: its first day, last day, step and suffix. */
        private static final Pattern WEEKDAY_TERM = Pattern.compile("(\\*|\\d{1,2}|[a-z]{3})(?:-(\\d{1,2}|[a-z]{3}))?(?:/([1-9]\\d?))?(l|#\\d|)");

        /** Members of the request, with their values as JSON. */
        private final Map<String, Object> members;
        private final Duration ttl, wait;

        private Job(Map<String, Object> members, Duration ttl, Duration wait) {
            this.members = members;
            this.ttl = ttl;
            this.wait = wait;
        }

        private static Job of(String member, Object json) {
            return new Job(Map.of(member, json), Duration.ofSeconds(30), Duration.ZERO);
        }

        /**
         * Runs once for each time of a cron expression, such as {@code 0 6 * * mon-fri}. A sixth field, for seconds, comes first.
         *
         * @throws IllegalArgumentException if the weekdays have numbers or steps, which schedulers read differently
         */
        public static Job cron(String schedule, ZoneId zone) {
            String[] fields = schedule.strip().split("\\s+");
            int at = Math.min(fields.length, 6) - 1;
            // A prefix such as CRON_TZ= shifts the fields. The service refuses it.
            if (at >= 4 && !schedule.contains("=") && fields[at].replaceAll("#\\d+", "").matches(".*[\\d/].*")) {
                String cron = withWeekdayNames(fields, at, 0), quartz = withWeekdayNames(fields, at, 1);
                throw new IllegalArgumentException("schedule must have names for its weekdays, such as mon-fri, without numbers or steps, got \""
                    + schedule + "\". Quartz counts weekdays differently from cron"
                    + (cron == null ? "" : ". If 1 is Monday, as in cron, write \"" + cron + "\"")
                    + (quartz == null ? "" : ". If 1 is Sunday, as in Quartz, write \"" + quartz + "\""));
            }
            return of("schedule", Holdfast.quoted(schedule)).in(zone);
        }

        /** Returns the expression with names in the field {@code at}, or null if that field is invalid where Sunday has this number. */
        private static String withWeekdayNames(String[] fields, int at, int sunday) {
            var names = new ArrayList<String>();
            for (String text : fields[at].toLowerCase(Locale.ROOT).split(",")) {
                var term = WEEKDAY_TERM.matcher(text);
                if (!term.matches()) return null;
                boolean isAll = term.group(1).equals("*"), hasStep = term.group(3) != null;
                int first = isAll ? 0 : weekday(term.group(1), sunday);
                int last = term.group(2) != null ? weekday(term.group(2), sunday) : isAll || hasStep ? 7 - sunday : first;
                if (Math.min(first, last) < 0 || Math.max(first, last) > 7 - sunday) return null;
                if (last < first) last += 7;
                if (!hasStep && first < last && last <= 7 && last - first < 7) {
                    names.add(WEEKDAYS.get(first) + "-" + WEEKDAYS.get(last % 7));
                    continue;
                }
                for (int day = first; day <= last; day += hasStep ? Integer.parseInt(term.group(3)) : 1) {
                    names.add(WEEKDAYS.get(day % 7) + term.group(4).toUpperCase(Locale.ROOT));
                }
            }
            var named = fields.clone();
            named[at] = String.join(",", new LinkedHashSet<>(names));
            return String.join(" ", named);
        }

        private static int weekday(String text, int sunday) {
            return text.matches("\\d+") ? Integer.parseInt(text) - sunday : WEEKDAYS.indexOf(text);
        }

        /** Runs once in each window of this length, which is at most an hour. Windows start at multiples of it, in UTC. */
        public static Job every(Duration period) {
            var job = ofPeriod(period);
            // When summer time begins, two calls at the same local time could fall into one UTC window, and skip a run.
            if (period.compareTo(Duration.ofHours(1)) > 0) {
                throw new IllegalArgumentException(
                    "a period of more than an hour needs your scheduler's time zone, as in every(period, ZoneId.of(\"Europe/Berlin\")). "
                    + "To keep the windows of a job that has run without one, write every(period, ZoneId.of(\"UTC\"))");
            }
            return job;
        }

        /** Runs once in each window of any length but 30 to 31 days. The windows follow the clocks of the time zone. */
        public static Job every(Duration period, ZoneId zone) {
            return ofPeriod(period).in(zone);
        }

        private static Job ofPeriod(Duration period) {
            if (period.compareTo(Duration.ofDays(30)) >= 0 && period.compareTo(Duration.ofDays(31)) <= 0) {
                throw new IllegalArgumentException("a period of 30 to 31 days skips some months. Replace it and any offset with "
                    + "cron(\"@monthly\", zone), or with your scheduler's expression");
            }
            return of("every_ms", period.toMillis());
        }

        private Job in(ZoneId zone) {
            String id = zone.normalized().equals(ZoneOffset.UTC) ? "UTC" : zone.getId();
            if (!ZoneId.getAvailableZoneIds().contains(id)) {
                throw new IllegalArgumentException("zone must be UTC or a region such as Europe/Berlin, got " + id);
            }
            return with("timezone", Holdfast.quoted(id));
        }

        private Job with(String member, Object json) {
            var copy = new TreeMap<>(members);
            copy.put(member, json);
            return new Job(copy, ttl, wait);
        }

        /** Starts the windows of {@link #every} this much later. */
        public Job withOffset(Duration offset) {
            return with("offset_ms", offset.toMillis());
        }

        /** Counts a call that is up to this early toward the next window. */
        public Job withTolerance(Duration tolerance) {
            return with("tolerance_ms", tolerance.toMillis());
        }

        /** Uses up a window only when the task succeeds, so that a later call repeats a failed run. */
        public Job withRetry() {
            return with("retry", true);
        }

        /** Attaches up to 1 KiB of text that others see in the lock's state. */
        public Job withMetadata(String text) {
            return with("metadata", Holdfast.quoted(text));
        }

        /** Sets the length of a run's lease, which is 30 s by default. It does not limit the run. */
        public Job withTtl(Duration ttl) {
            return new Job(members, Objects.requireNonNull(ttl, "ttl must not be null"), wait);
        }

        /** Waits for a run that is in progress elsewhere. With {@link #withRetry}, the caller takes over if that run fails. */
        public Job withWait(Duration wait) {
            if (wait.compareTo(Duration.ofMillis(Holdfast.ROUND)) > 0) {
                throw new IllegalArgumentException("wait must be at most 24 hours, got " + wait);
            }
            return new Job(members, ttl, wait);
        }

        private boolean hasRetry() {
            return members.containsKey("retry");
        }
    }

    public enum Outcome {
        /** This call has run the task to its end, under the job's lock. */
        RAN,
        /** Another run has used up the window. Without retry, that run may have failed or still be in progress. */
        ALREADY_STARTED,
        /** The job is due, but another caller is running it. */
        RUNNING_ELSEWHERE
    }

    @FunctionalInterface
    public interface Task<E extends Exception> {
        void run(Run run) throws E;
    }

    /** The lock of a run or a leader. Its methods are those of {@link Holdfast.Lock}. */
    public abstract static sealed class Grant {
        final Holdfast.Lock lock;

        private Grant(Holdfast.Lock lock) {
            this.lock = lock;
        }

        public long token() {
            return lock.token();
        }

        public boolean held() {
            return lock.held();
        }

        public CompletableFuture<String> lost() {
            return lock.lost();
        }

        public String loadCheckpoint() throws IOException, InterruptedException {
            return lock.loadCheckpoint();
        }

        public void saveCheckpoint(String data) throws IOException, InterruptedException {
            lock.saveCheckpoint(data);
        }
    }

    public static final class Run extends Grant {
        private final Instant window;

        private Run(Holdfast.Lock lock, Instant window) {
            super(lock);
            this.window = window;
        }

        /** Returns the scheduled time of this run, or the start of its window. */
        public Instant window() {
            return window;
        }
    }

    /**
     * Runs the task in this thread, unless the job has already started in the current window. An exception of the task
     * records the run as failed, and is rethrown.
     *
     * @throws Holdfast.LockLost if the run has lost its lock, even if the task has observed that
     * @throws IOException if the job could not start. It is a {@link Holdfast.Problem} with the code {@code outcome-unknown} if
     *     the call may have used up the window, or if the success of a job with retry could not be recorded
     */
    public <E extends Exception> Outcome once(String name, Job job, Task<E> task) throws E, IOException, InterruptedException {
        Objects.requireNonNull(task, "task must not be null");
        if (Thread.interrupted()) throw new InterruptedException();
        var start = new JobStart(name, job);
        try {
            holdfast.acquire(start, job.wait, new AtomicReference<>());
        } catch (IOException | InterruptedException | IllegalStateException failure) {
            if (start.lock != null) Holdfast.execute(start.lock::release);
            if (failure instanceof IOException last && !job.hasRetry()) start.throwIfWindowMayBeUsed(last);
            if (failure != start.notDue) throw failure;
            return start.isRunning ? Outcome.RUNNING_ELSEWHERE : Outcome.ALREADY_STARTED;
        }
        try (var lock = start.lock) {
            task.run(new Run(lock, Instant.ofEpochMilli(Holdfast.number(start.grant, "window_ms", 0))));
            String receipt = "\"receipt\": " + Holdfast.quoted(Holdfast.text(start.grant, "receipt", ""));
            // Without retry the window is already used up, so `done` is only a release, and may fail like one.
            String loss = job.hasRetry() ? recordSuccess(lock, receipt) : lock.closeBy(() -> lock.release("/v1/done", receipt));
            if (!loss.isEmpty()) throw lock.lose(loss);
            return Outcome.RAN;
        }
    }

    /** Uses up the window and releases the lock. Returns the reason of an earlier loss, or "". */
    private String recordSuccess(Holdfast.Lock lock, String receipt) throws IOException, InterruptedException {
        String loss = lock.stopRenewing(); // The router would report the release as a loss.
        if (!loss.isEmpty()) return loss;
        try {
            change(lock, "/v1/done", receipt);
        } catch (IOException failure) {
            throw Holdfast.outcomeUnknown(lock.name + " may run again, because its success is not recorded", failure);
        }
        return lock.closeBy(() -> "");
    }

    /** Sends a request that only the lock's holder may make. */
    private void change(Holdfast.Lock lock, String path, String fields) throws IOException, InterruptedException {
        try {
            holdfast.call("ok", path, "{" + fields + "}", "Idempotency-Key", UUID.randomUUID().toString());
        } catch (Holdfast.Problem problem) {
            if (Holdfast.NOT_HELD.contains(problem.code())) throw lock.lose("not-held");
            throw problem;
        }
    }

    /** Requests a run, and then resumes its grant, which gives the lease its whole TTL. */
    private final class JobStart implements Holdfast.Requests {
        private final String name;
        private final Job job;
        private final long waitEnd;
        /** The routers at which this call may have used up the window. Only they can repeat its grant. */
        private final Set<Integer> unanswered = new LinkedHashSet<>();
        private String key, body;
        private Map<?, ?> grant;
        private Holdfast.Lock lock;
        private IOException notDue;
        /** The error of an attempt that may have used up the window. */
        private IOException doubt;
        private boolean isRunning;
        private long called;

        JobStart(String name, Job job) {
            this.name = name;
            this.job = job;
            waitEnd = Holdfast.now() + job.wait.toMillis();
        }

        @Override
        public Holdfast.Stream send(String key, long wait, long attempt) {
            if (lock != null) return lock.resume().expectWithin(Holdfast.UNHEARD);
            if (unanswered.isEmpty() || !key.equals(this.key)) { // A router repeats a response only for the same body.
                this.key = key;
                body = job.with("name", Holdfast.quoted(name)).with("ttl_ms", Math.min(job.ttl.toMillis(), FIRST_TTL))
                    .with("wait_ms", wait).with("resumable", true).members.entrySet().stream()
                    .map(each -> "\"" + each.getKey() + "\": " + each.getValue()).collect(Collectors.joining(", ", "{", "}"));
            }
            long now = Holdfast.now();
            if (attempt == 1) called = now;
            // The elapsed time lets the router keep a repeated request out of a later window.
            String accept = "application/json, text/event-stream; heartbeat=2; elapsed=" + (now - called) + Holdfast.FIRST_ROUND;
            String[] headers = {"Idempotency-Key", key, "Accept", accept};
            if (notDue == null) return holdfast.new Stream("/v1/once", body, headers);
            return holdfast.new Stream(unanswered.iterator().next(), "/v1/once", body, headers).expectWithin(Holdfast.UNHEARD);
        }

        @Override
        public Holdfast.Lock read(Holdfast.Stream stream, Holdfast.Event result) throws IOException {
            if (lock != null) return readRenewal(stream, result);
            var data = Holdfast.parsed(result == null ? "" : result.data());
            if (data.containsKey("receipt")) {
                grant = data;
                lock = holdfast.new Lock(name, job.ttl.toMillis(), stream, result.data());
                notDue = null;
                if (lock.secret.isEmpty()) throw new Holdfast.Problem(0, Holdfast.TOO_OLD);
                stream.closeAtEnd();
                return null;
            }
            // A repeated request starts its wait again, so it can still be queued when the caller's wait is over.
            // Without retry, it may instead be using up the window.
            boolean isQueued = job.hasRetry() && result == null && !unanswered.isEmpty() && stream.sent < waitEnd && stream.isWaiting();
            if (stream.head != null && Holdfast.now() - stream.sent > QUEUED_MIN && stream.head.statusCode() == 200
                && !Holdfast.text(data, "code", "").equals("outcome-unknown")) called = Holdfast.now(); // It moves on to the current window.
            stream.close(); // A connection that is still being opened must not carry the request later.
            var failure = stream.failure(result);
            boolean hadNoEffect = !stream.isSent || Holdfast.text(data, "definite", "").equals("true")
                || (failure instanceof Holdfast.Problem problem && problem.isFromProxy && problem.status / 100 == 4 && problem.status != 409);
            if (hasEnded(failure) || (!hadNoEffect && !isFromRouter(doubt))) doubt = failure;
            if (notDue == null && (isQueued || Holdfast.text(data, "code", "").equals("not-due"))) {
                notDue = new Holdfast.Problem(409, "");
                isRunning = isQueued || Holdfast.text(data, "running", "").equals("true");
            }
            if (notDue == null) {
                if (!hadNoEffect) unanswered.add(stream.index);
                throw failure;
            }
            unanswered.remove(stream.index);
            if (unanswered.isEmpty()) throw notDue;
            return null;
        }

        /** Keeps a skip or a refusal from hiding that this call has used up the window, or may have. */
        void throwIfWindowMayBeUsed(IOException last) throws Holdfast.Problem {
            if (lock != null && !lock.secret.isEmpty()) throw Holdfast.outcomeUnknown(name + " has not run, but this call has used up its window", last);
            if (doubt == null || (isRunning && !isFromRouter(doubt))) return; // The router has found the window unused.
            if (hasEnded(doubt)) throw new Holdfast.LockLost(name, "not-held");
            throw Holdfast.outcomeUnknown(name + " has not run here, but this call may have used up its window", last == notDue ? doubt : last);
        }

        private static boolean hasEnded(IOException failure) {
            return failure instanceof Holdfast.Problem problem && Holdfast.NOT_HELD.contains(problem.code());
        }

        private static boolean isFromRouter(IOException failure) {
            return failure instanceof Holdfast.Problem problem && !problem.isFromProxy;
        }

        @Override
        public boolean mustPersist() { // If an attempt may have used up the window, only a further one can save the run.
            return lock != null || !unanswered.isEmpty();
        }

        private Holdfast.Lock readRenewal(Holdfast.Stream stream, Holdfast.Event result) throws IOException {
            if (result != null && result.kind().equals("kept")) {
                lock.extend(stream, result.data());
                return lock;
            }
            if (result == null || !result.kind().equals("lost")) throw stream.failure(result);
            String reason = Holdfast.field(result.data(), "reason", "");
            if (reason.equals("left")) throw new IOException("the router has stopped renewing " + name);
            Holdfast.execute(lock::release);
            if (!job.hasRetry()) throw lock.lose(reason); // Another request would find the window used up.
            lock = null;
            unanswered.clear();
            throw new Holdfast.Problem(409, "{\"code\": \"lock-lost\", \"detail\": \"the run was lost before it began\"}");
        }
    }

    /** A term as the leader. It lasts until it is closed or lost. */
    public final class Leadership extends Grant implements AutoCloseable {
        private volatile boolean isClosed;

        private Leadership(Holdfast.Lock lock) {
            super(lock);
        }

        /**
         * Replaces the value that observers see. The token stays the same.
         *
         * @throws Holdfast.LockLost if the leadership is lost
         */
        public void proclaim(String value) throws IOException, InterruptedException {
            holdfast.requireOpen();
            if (isClosed) throw new IllegalStateException("the leadership of " + lock.name + " is closed");
            if (!held()) throw lock.lose("not-held");
            change(lock, "/v1/proclaim", "\"lock_id\": " + Holdfast.quoted(lock.id) + ", \"value\": " + Holdfast.quoted(value));
        }

        /** Resigns, like {@link Holdfast.Lock#close}. */
        @Override
        public void close() {
            isClosed = true;
            lock.close();
        }
    }

    /**
     * Waits until this program is the leader, or the thread is interrupted. Candidates lead in the order of their arrival.
     *
     * @param value up to 1 KiB of text for observers, such as an address
     * @param ttl the length of the lease. A dead leader is replaced within twice this time
     */
    public Leadership campaign(String name, String value, Duration ttl) throws IOException, InterruptedException {
        return campaign(name, value, ttl, Duration.ofSeconds(Long.MAX_VALUE));
    }

    /** The same with a limit, after which it throws a {@link Holdfast.Problem} with the code {@code lock-timeout}. */
    public Leadership campaign(String name, String value, Duration ttl, Duration wait) throws IOException, InterruptedException {
        // An election is an exclusive lock whose metadata is the leader's value.
        return new Leadership(holdfast.hold(name, ttl, wait, Holdfast.Options.exclusive().withMetadata(value)));
    }

    /** Every later leader has a greater {@code token}. {@code valueBase64} has a value that is not UTF-8. */
    public record Leader(String value, String valueBase64, long token) {}

    /** Returns the leader, if there is one. Retries for up to 15 s while the service is unavailable. */
    public Optional<Leader> leader(String name) throws IOException, InterruptedException {
        return leaderIn(holdfast.call("leader", "/v1/election" + query(name), null));
    }

    private static Optional<Leader> leaderIn(Map<?, ?> election) {
        if (!(election.get("leader") instanceof Map<?, ?> leader)) return Optional.empty();
        return Optional.of(new Leader(
            Holdfast.text(leader, "value", ""), Holdfast.text(leader, "value_base64", ""), Holdfast.number(leader, "token", 0)));
    }

    private static String query(String name) {
        return "?name=" + URLEncoder.encode(name, StandardCharsets.UTF_8).replace("+", "%20");
    }

    /**
     * Calls the listener with the current leader, and again whenever the leader or its value changes. The calls come one at
     * a time, in a thread of the observation. Quick changes may be merged. An exception of the listener is logged.
     *
     * @throws IOException if the leader cannot be read now. A later outage only delays the calls
     */
    public Observation observe(String name, Consumer<Optional<Leader>> listener) throws IOException, InterruptedException {
        var observation = new Observation(name, Objects.requireNonNull(listener, "listener must not be null"));
        leader(name); // The caller gets the error of a wrong name, key or URL.
        observation.thread.start();
        return observation;
    }

    public final class Observation implements AutoCloseable {
        private final CompletableFuture<Void> ended = new CompletableFuture<>();
        private final String name;
        private final Consumer<Optional<Leader>> listener;
        private final Thread thread = Holdfast.daemon(this::run, "holdfast-observer");
        /** The listener's last argument, or null. Every new stream starts with the current leader. */
        private Optional<Leader> last;

        private Observation(String name, Consumer<Optional<Leader>> listener) {
            this.name = name;
            this.listener = listener;
        }

        /** Completes when it or its client is closed. It fails if the service refuses to go on, as after a key's revocation. */
        public CompletableFuture<Void> ended() {
            return ended.copy();
        }

        /** Ends the observation, and interrupts a call of the listener that is in progress in another thread. */
        @Override
        public void close() {
            if (ended.complete(null) && Thread.currentThread() != thread) thread.interrupt();
        }

        private void run() {
            try {
                follow();
            } catch (Holdfast.Problem | InterruptedException | RuntimeException | Error failure) {
                if (holdfast.isClosed()) ended.complete(null);
                else if (ended.completeExceptionally(failure)) log("stopped observing " + name, failure);
            }
        }

        private void follow() throws Holdfast.Problem, InterruptedException {
            for (long pause = Holdfast.PAUSE_MIN; ; pause = Math.min(2 * pause, Holdfast.PAUSE_MAX)) {
                long retryAfter = 0;
                try (var stream = holdfast.new Stream("/v1/observe" + query(name), null).endWithClient()) {
                    var event = stream.next(Holdfast.UNHEARD);
                    while (event != null && event.kind().equals("leader")) {
                        pause = Holdfast.PAUSE_MIN;
                        deliver(leaderIn(Holdfast.parsed(event.data())));
                        if (ended.isDone()) return;
                        event = stream.expectWithin(Holdfast.SILENCE_MAX).nextUnlessSilent(Long.MAX_VALUE);
                    }
                    if (stream.failure(event) instanceof Holdfast.Problem problem) {
                        if (!problem.isTemporary()) throw problem;
                        retryAfter = problem.retryAfter;
                    }
                    stream.blameRouter();
                }
                holdfast.sleepWhileOpen(Holdfast.withJitter(pause) + retryAfter);
            }
        }

        private void deliver(Optional<Leader> leader) {
            if (leader.equals(last) || ended.isDone()) return;
            last = leader;
            try {
                listener.accept(leader);
            } catch (RuntimeException failure) {
                log("a listener of " + name + " has failed", failure);
            }
        }

        private static void log(String text, Throwable failure) {
            System.getLogger("holdfast").log(Level.ERROR, text, failure);
        }
    }
}
