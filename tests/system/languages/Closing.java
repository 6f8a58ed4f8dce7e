import java.time.Duration;
import java.time.ZoneOffset;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;

/** Checks what closing a client does to its calls, locks and threads. */
class Main {
    static final Duration TTL = Duration.ofMinutes(2);
    static final Recipes.Job JOB = Recipes.Job.every(Duration.ofDays(300), ZoneOffset.UTC).withRetry().withWait(TTL);

    static void expect(Object expected, Object actual) {
        if (!expected.equals(actual)) throw new AssertionError("expected " + expected + ", got " + actual);
    }

    static FutureTask<?> start(Callable<?> call) {
        var task = new FutureTask<>(call);
        new Thread(task).start();
        return task;
    }

    static void expectClosed(FutureTask<?> call) throws Exception {
        try {
            throw new AssertionError("expected an error, got " + call.get(10, TimeUnit.SECONDS));
        } catch (ExecutionException failed) {
            expect("java.lang.IllegalStateException: the Holdfast client is closed", failed.getCause().toString());
        }
    }

    static void await(Callable<Boolean> condition) throws Exception {
        for (int count = 0; !condition.call(); count++) {
            if (count == 1000) throw new AssertionError("timed out with the threads " + threads());
            Thread.sleep(20);
        }
    }

    static List<String> threads() {
        return Thread.getAllStackTraces().keySet().stream().map(Thread::getName)
            .filter(name -> name.startsWith("holdfast") || name.startsWith("HttpClient")).toList();
    }

    static void calls(Holdfast other) throws Exception {
        var holdfast = new Holdfast();
        var recipes = new Recipes(holdfast);
        try (var taken = other.hold("closing/taken", TTL, TTL)) {
            var observation = recipes.observe("closing/taken", leader -> {});
            List<Callable<?>> waits = List.of(
                () -> holdfast.hold("closing/taken", TTL, TTL),
                () -> recipes.campaign("closing/taken", "", TTL),
                () -> recipes.once("closing/taken", JOB, run -> expect("no run", run)));
            var waiting = waits.stream().map(Main::start).toList();
            await(() -> other.get("closing/taken").waiters() == waits.size());
            holdfast.close();
            holdfast.close();
            for (var call : waiting) expectClosed(call);
            observation.ended().get(10, TimeUnit.SECONDS);
            await(() -> other.get("closing/taken").waiters() == 0);
            for (var call : waits) expectClosed(start(call));
            expectClosed(start(() -> holdfast.get("closing/taken")));
            expectClosed(start(() -> recipes.observe("closing/taken", leader -> {})));
            expect(true, taken.held());
        }
    }

    static void locks(Holdfast other) throws Exception {
        var holdfast = new Holdfast();
        try (var lock = holdfast.hold("closing/held", TTL, TTL)) {
            Thread.sleep(1200); // until it has a stream
            holdfast.close();
            expect(false, lock.held());
            expect("closed", lock.lost().get(10, TimeUnit.SECONDS));
            expect(true, other.get("closing/held").held()); // Its holder has not stopped yet.
        }
        expect(false, other.get("closing/held").held());
    }

    public static void main(String[] args) throws Exception {
        try (var other = new Holdfast()) {
            calls(other);
            System.out.println("calls");
            locks(other);
            System.out.println("locks");
            other.hold("closing/forgotten", Duration.ofSeconds(3), TTL);
        }
        await(() -> threads().isEmpty());
        System.out.println("threads");
    }
}
