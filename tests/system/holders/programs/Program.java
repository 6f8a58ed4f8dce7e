import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.function.BooleanSupplier;

class Program {
    static final boolean SAVES = System.getenv("PYTEST_SAVES") != null;

    interface Load {
        String run() throws IOException, InterruptedException;
    }

    interface Save {
        void run(String data) throws IOException, InterruptedException;
    }

    static double now() {
        return System.nanoTime() / 1e9;
    }

    static void report(String event, double at, Object details) {
        System.out.println(event + " " + at + " " + details);
    }

    static String saveLate(Save save) throws IOException, InterruptedException {
        try {
            save.run("late");
            return "ok";
        } catch (Holdfast.LockLost error) {
            return "refused";
        }
    }

    static void work(long token, BooleanSupplier held, CompletableFuture<String> lost, Load load, Save save, Path finish)
        throws IOException, InterruptedException {
        report("granted", now(), token);
        if (SAVES) {
            var loaded = load.run();
            save.run(Long.toString(token));
            report("saved", now(), loaded);
        }
        lost.thenAccept(reason -> report("lost", now(), "lost " + reason));
        while (!Files.exists(finish)) {
            var at = now();
            if (!held.getAsBoolean()) {
                report("lost", now(), "held");
                if (SAVES) report("saved_late", now(), saveLate(save));
                break;
            }
            report("relies", at, "");
            Thread.sleep(50);
        }
        Thread.sleep(300);
        report("stopped", now(), "");
    }

    static String hold(String kind, String name, Duration ttl, Duration wait, Path finish) {
        var holdfast = new Holdfast();
        try {
            if (kind.startsWith("once")) {
                var job = Recipes.Job.every(Duration.ofMillis(200)).withTtl(ttl).withWait(wait);
                var outcome = new Recipes(holdfast).once(name, kind.equals("once") ? job.withRetry() : job,
                    run -> work(run.token(), run::held, run.lost(), run::loadCheckpoint, run::saveCheckpoint, finish));
                return outcome == Recipes.Outcome.RAN ? "ok" : "timeout";
            }
            if (kind.equals("election")) {
                try (var leadership = new Recipes(holdfast).campaign(name, "java", ttl, wait)) {
                    work(leadership.token(), leadership::held, leadership.lost(), leadership::loadCheckpoint,
                        leadership::saveCheckpoint, finish);
                    return leadership.held() ? "ok" : "lost";
                }
            }
            try (var lock = holdfast.hold(name, ttl, wait)) {
                work(lock.token(), lock::held, lock.lost(), lock::loadCheckpoint, lock::saveCheckpoint, finish);
                return lock.held() ? "ok" : "lost";
            }
        } catch (Holdfast.LockLost error) {
            return "lost";
        } catch (InterruptedException error) {
            return "cancelled";
        } catch (Exception error) {
            var isTimeout = error instanceof Holdfast.Problem problem && "lock-timeout".equals(problem.code());
            return isTimeout ? "timeout" : "error " + error;
        }
    }

    public static void main(String[] args) throws IOException {
        var main = Thread.currentThread();
        sun.misc.Signal.handle(new sun.misc.Signal("INT"), signal -> main.interrupt());
        var ttl = Duration.ofSeconds(Long.parseLong(args[1]));
        var wait = Duration.ofSeconds(Long.parseLong(args[2]));
        var outcome = hold(args[4], args[0], ttl, wait, Path.of(args[3]));
        report("ended", now(), outcome);
        System.in.readAllBytes();
    }
}
