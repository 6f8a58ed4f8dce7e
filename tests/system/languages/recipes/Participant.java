import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.time.ZoneId;
import java.util.Base64;
import java.util.HexFormat;
import java.util.Optional;

class Participant {
    static final BufferedReader INPUT = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    static final Recipes RECIPES = new Recipes(new Holdfast());

    static class Failure extends RuntimeException {}

    static Duration millis(String text) {
        return Duration.ofMillis(Long.parseLong(text));
    }

    static String once(String name, String every, String schedule, String zone, String retry, String ttl, String wait)
            throws Exception {
        var job = !schedule.isEmpty() ? Recipes.Job.cron(schedule, ZoneId.of(zone))
            : zone.isEmpty() ? Recipes.Job.every(millis(every)) : Recipes.Job.every(millis(every), ZoneId.of(zone));
        if (retry.equals("true")) job = job.withRetry();
        var outcome = RECIPES.once(name, job.withTtl(millis(ttl)).withWait(millis(wait)), run -> {
            System.out.println("running " + run.token() + " " + run.window().toEpochMilli());
            if ("fail".equals(INPUT.readLine())) throw new Failure();
        });
        return outcome == Recipes.Outcome.RAN ? "ran" : "skipped " + (outcome == Recipes.Outcome.RUNNING_ELSEWHERE);
    }

    static String lead(String name, String value, String ttl) throws Exception {
        try (var leadership = RECIPES.campaign(name, value, millis(ttl))) {
            System.out.println("leading " + leadership.token());
            leadership.lost().thenRun(() -> {
                System.out.println("lost");
                leadership.close();
                System.exit(0);
            });
            for (String line; (line = INPUT.readLine()) != null && !line.equals("resign"); ) {
                leadership.proclaim(line);
                System.out.println("proclaimed");
            }
        }
        return "resigned";
    }

    static String describe(Optional<Recipes.Leader> leader) {
        if (leader.isEmpty()) return "none";
        var it = leader.get();
        var value = it.valueBase64().isEmpty() ? it.value().getBytes(UTF_8) : Base64.getDecoder().decode(it.valueBase64());
        return "leader " + it.token() + " x" + HexFormat.of().formatHex(value);
    }

    static String run(String[] args) throws Exception {
        try {
            return switch (args[0]) {
                case "once" -> once(args[1], args[2], args[3], args[4], args[5], args[6], args[7]);
                case "lead" -> lead(args[1], args[2], args[3]);
                case "leader" -> describe(RECIPES.leader(args[1]));
                default -> "ended " + RECIPES.observe(args[1], leader -> System.out.println(describe(leader))).ended().join();
            };
        } catch (Failure failure) {
            return "failed";
        } catch (Holdfast.LockLost lost) {
            return "lost";
        } catch (Exception error) {
            var cause = !(error instanceof Holdfast.Problem) && error.getCause() instanceof Holdfast.Problem ? error.getCause() : error;
            return "error " + (cause instanceof Holdfast.Problem problem ? problem.code() + "\n" + problem.getMessage() : cause);
        }
    }

    public static void main(String[] args) throws Exception {
        System.out.println(run(args));
    }
}
