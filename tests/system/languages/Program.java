import java.time.Duration;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.Semaphore;

class Program {
    public static void main(String[] arguments) throws Exception {
        // The client has to work while the common pool is full.
        for (int i = 0; i < ForkJoinPool.getCommonPoolParallelism(); i++) {
            ForkJoinPool.commonPool().execute(new Semaphore(0)::acquireUninterruptibly);
        }
        var holdfast = new Holdfast();
        var ttl = Duration.ofSeconds(Long.parseLong(arguments[0]));
        for (int i = 1; i < arguments.length; i++) {
            try (var lock = holdfast.hold(arguments[i], ttl, Duration.ofMinutes(10))) {
                System.out.println("held " + lock.token());
                if (i < arguments.length - 1) {
                    lock.lost().join();
                }
            }
            if (i < arguments.length - 1) System.out.println("lost");
        }
        System.out.println("released");
    }
}
