import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;

class Worker {
    public static void main(String[] args) throws Exception {
        var ttl = Duration.ofSeconds(Long.parseLong(args[1]));
        try (var lock = new Holdfast().hold(args[0], ttl, Duration.ofMinutes(10))) {
            var lost = lock.lost();
            System.out.println("held " + lock.token());
            while (!lost.isDone() && !Files.exists(Path.of(args[3]))) {
                Thread.sleep((long) (1000 * Double.parseDouble(args[2])));
            }
            if (lost.isDone()) System.out.println("lost");
        }
        System.out.println("released");
    }
}
