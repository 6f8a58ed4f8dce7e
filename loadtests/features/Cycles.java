import java.time.Duration;
import java.time.ZoneId;
import java.util.Scanner;
import java.util.stream.IntStream;

/** For each line "THREADS COUNT NAME", runs COUNT cycles of the argument's kind in each thread, and prints "done". */
class Cycles {
    static final Duration TTL = Duration.ofSeconds(30);
    static final Recipes.Job JOB = Recipes.Job.cron("0 6 * * mon-fri", ZoneId.of("Europe/Berlin"));

    public static void main(String[] arguments) throws Exception {
        var holdfast = new Holdfast();
        var recipes = new Recipes(holdfast);
        for (var input = new Scanner(System.in); input.hasNext(); ) {
            int threads = input.nextInt(), count = input.nextInt();
            var prefix = input.next();
            var all = IntStream.range(0, threads).mapToObj(thread -> new Thread(() -> {
                try {
                    for (int i = 0; i < count; i++) {
                        var name = prefix + "/" + thread + "/" + i;
                        switch (arguments[0]) {
                            case "job" -> recipes.once(name, JOB, run -> {});
                            case "election" -> recipes.campaign(name, "value", TTL).close();
                            default -> holdfast.hold(name, TTL, Duration.ZERO).close();
                        }
                    }
                } catch (Exception error) {
                    System.out.println(error);
                }
            })).toList();
            all.forEach(Thread::start);
            for (var thread : all) thread.join();
            System.out.println("done");
        }
    }
}
