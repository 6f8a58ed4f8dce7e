import java.time.Duration;
import java.util.Scanner;

class Holds {
    static final Duration TTL = Duration.ofMinutes(2), WAIT = Duration.ofMinutes(1);
    static final Scanner INPUT = new Scanner(System.in);

    static void work() {
        System.out.println("held");
        INPUT.next();
    }

    static void during(AutoCloseable lock) throws Exception {
        try (lock) {
            work();
        }
    }

    public static void main(String[] arguments) throws Exception {
        var holdfast = new Holdfast();
        var recipes = new Recipes(holdfast);
        var job = Recipes.Job.every(Duration.ofHours(1)).withTtl(TTL).withWait(WAIT);
        while (INPUT.hasNext()) {
            String kind = INPUT.next(), name = INPUT.next();
            switch (kind) {
                case "lock" -> during(holdfast.hold(name, TTL, WAIT));
                case "shared" -> during(holdfast.hold(name, TTL, WAIT, Holdfast.Options.shared()));
                case "election" -> during(recipes.campaign(name, "", TTL));
                default -> recipes.once(name, kind.equals("job") ? job : job.withRetry(), run -> work());
            }
            System.out.println("released");
        }
    }
}
