import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;

class Program {
    static double now() {
        return System.nanoTime() / 1e9;
    }

    static void report(String event, double at, Object details) {
        System.out.println(event + " " + at + " " + details);
    }

    static String hold(String name, Duration ttl, Duration wait, Path finish) {
        try (var lock = new Holdfast().hold(name, ttl, wait)) {
            report("granted", now(), lock.token());
            lock.lost().thenAccept(reason -> report("lost", now(), "lost " + reason));
            while (!Files.exists(finish)) {
                var at = now();
                if (!lock.held()) {
                    report("lost", now(), "held");
                    break;
                }
                report("relies", at, "");
                Thread.sleep(50);
            }
            Thread.sleep(300);
            report("stopped", now(), "");
            return lock.held() ? "ok" : "lost";
        } catch (Holdfast.LockLost error) {
            return "lost";
        } catch (InterruptedException error) {
            return "cancelled";
        } catch (IOException error) {
            var isTimeout = error instanceof Holdfast.Problem problem && "lock-timeout".equals(problem.code());
            return isTimeout ? "timeout" : "error " + error;
        }
    }

    public static void main(String[] args) throws IOException {
        var main = Thread.currentThread();
        sun.misc.Signal.handle(new sun.misc.Signal("INT"), signal -> main.interrupt());
        var ttl = Duration.ofSeconds(Long.parseLong(args[1]));
        var wait = Duration.ofSeconds(Long.parseLong(args[2]));
        var outcome = hold(args[0], ttl, wait, Path.of(args[3]));
        report("ended", now(), outcome);
        System.in.readAllBytes();
    }
}
