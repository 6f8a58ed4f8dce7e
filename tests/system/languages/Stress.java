import java.time.Duration;
import java.util.Scanner;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;

/** The Java program of stress.py. Each call has a new thread, so that a late interrupt reaches no other call. */
class Stress extends Thread {
    static final int THREADS = 12;
    static final long ORIGIN = System.nanoTime();
    static final Holdfast HOLDFAST = new Holdfast();
    static final Semaphore RUNNING = new Semaphore(THREADS);
    static final ScheduledExecutorService TIMER = Executors.newSingleThreadScheduledExecutor();

    final String index, name, event;
    final double ttl, wait, work, delay;
    long token;
    double entered, relied, left;

    Stress(String[] words) {
        index = words[0];
        name = words[1];
        ttl = Double.parseDouble(words[2]);
        wait = Double.parseDouble(words[3]);
        work = Double.parseDouble(words[4]);
        event = words[5];
        delay = Double.parseDouble(words[6]);
    }

    static double now() {
        return (System.nanoTime() - ORIGIN) / 1e9;
    }

    static Duration duration(double seconds) {
        return Duration.ofNanos(Math.round(seconds * 1e9));
    }

    void interruptLater() {
        TIMER.schedule(this::interrupt, duration(delay).toNanos(), TimeUnit.NANOSECONDS);
    }

    void watch(Holdfast.Lock lock) {
        while (lock.held()) LockSupport.parkNanos(1_000_000);
    }

    String hold() {
        if (event.equals("cancel")) interruptLater();
        try (var lock = HOLDFAST.hold(name, duration(ttl), duration(wait))) {
            token = lock.token();
            entered = now();
            if (event.equals("share")) new Thread(() -> watch(lock)).start();
            while (true) {
                left = now();
                if (!lock.held()) return "lost";
                relied = left;
                if (left >= entered + work) break;
                Thread.sleep(2);
            }
            if (event.equals("cancel-release")) interruptLater();
            return "ok";
        } catch (Holdfast.LockLost lost) {
            return "lost";
        } catch (InterruptedException interrupted) {
            return "cancelled";
        } catch (Exception error) {
            return error instanceof Holdfast.Problem problem && problem.code().equals("lock-timeout") ? "timeout" : error.toString();
        }
    }

    @Override
    public void run() {
        double started = now();
        String outcome = hold();
        System.out.println("%s %s %s %s %s %s %s %s".formatted(index, token, started, entered, relied, left, now(), outcome));
        RUNNING.release();
    }

    public static void main(String[] arguments) throws Exception {
        var input = new Scanner(System.in);
        for (String line; !(line = input.nextLine()).isEmpty(); ) {
            RUNNING.acquire();
            new Stress(line.split(" ")).start();
        }
        RUNNING.acquire(THREADS);
        TIMER.shutdown();
        for (var thread : Thread.getAllStackTraces().keySet()) {
            if (thread.getName().equals("holdfast")) thread.join();
        }
        System.out.println("done");
        input.hasNextLine();
    }
}
