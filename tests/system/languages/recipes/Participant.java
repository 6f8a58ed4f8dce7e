import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.time.Duration;
import java.time.ZoneId;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HexFormat;
import java.util.Optional;
import java.util.concurrent.FutureTask;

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

    static void race(Recipes.Leadership leadership) throws Exception {
        var saves = new ArrayList<FutureTask<?>>();
        for (var data : "12345".split("")) {
            var save = new FutureTask<>(() -> {
                leadership.saveCheckpoint(data);
                return null;
            });
            saves.add(save);
            new Thread(save).start();
            Thread.sleep(50);
        }
        for (var save : saves) save.get();
    }

    static String respond(Recipes.Leadership leadership, String[] words) {
        try {
            switch (words[0]) {
                case "save" -> leadership.saveCheckpoint(new String(HexFormat.of().parseHex(words[1]), UTF_8));
                case "invalid" -> leadership.saveCheckpoint("\ud800");
                case "race" -> race(leadership);
                case "release" -> leadership.close();
                default -> {
                    return "x" + HexFormat.of().formatHex(leadership.loadCheckpoint().getBytes(UTF_8));
                }
            }
            return "ok";
        } catch (Holdfast.LockLost lost) {
            return leadership.held() ? "held" : "lost";
        } catch (Exception error) {
            return "error " + (error instanceof Holdfast.Problem problem ? problem.code() : error);
        }
    }

    static String checkpoint(String name) throws Exception {
        var leadership = RECIPES.campaign(name, "", Duration.ofMinutes(1));
        System.out.println("leading " + leadership.token());
        for (String line; (line = INPUT.readLine()) != null; ) System.out.println(respond(leadership, line.split(" x", -1)));
        return "ended";
    }

    static String count(String name, String ttl) throws InterruptedException {
        while (true) {
            try (var leadership = RECIPES.campaign(name, "", millis(ttl))) {
                long loaded = Long.parseLong("0" + leadership.loadCheckpoint());
                System.out.println("loaded " + leadership.token() + " " + loaded);
                for (long value = loaded + 1; value <= loaded + 3; value++) {
                    Thread.sleep(20);
                    leadership.saveCheckpoint(Long.toString(value));
                    System.out.println("saved " + leadership.token() + " " + value);
                }
            } catch (IOException | Holdfast.LockLost error) {
                System.out.println("failed " + error);
            }
        }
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
                case "checkpoint" -> checkpoint(args[1]);
                case "count" -> count(args[1], args[2]);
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
