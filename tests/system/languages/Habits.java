import java.sql.SQLException;
import java.time.Duration;
import java.time.ZoneOffset;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;

/** Checks the exceptions, interrupts and listeners of Recipes.java. */
class Main {
    static final Holdfast HOLDFAST = new Holdfast();
    static final Recipes RECIPES = new Recipes(HOLDFAST);
    static final Duration TTL = Duration.ofMinutes(1);

    static void expect(Object expected, Object actual) {
        if (!expected.equals(actual)) throw new AssertionError("expected " + expected + ", got " + actual);
    }

    static <T extends Exception> T thrown(Class<T> type, Callable<?> call) {
        try {
            throw new AssertionError("expected " + type + ", got " + call.call());
        } catch (Exception error) {
            if (!type.isInstance(error)) throw new AssertionError(error);
            return type.cast(error);
        }
    }

    static void jobs() throws Exception {
        var name = "habits/job";
        var job = Recipes.Job.every(Duration.ofDays(300), ZoneOffset.UTC).withRetry().withTtl(TTL).withMetadata("note");
        thrown(SQLException.class, () -> RECIPES.once(name, job, run -> { throw new SQLException(); }));
        thrown(InterruptedException.class, () -> RECIPES.once(name, job, run -> Thread.currentThread().interrupt()));
        expect(Recipes.Outcome.RAN, RECIPES.once(name, job, run -> {
            var holder = HOLDFAST.get(name).holders().get(0);
            expect("note", holder.metadata());
            expect(true, holder.remaining().toSeconds() > 30);
            expect(Recipes.Outcome.RUNNING_ELSEWHERE, RECIPES.once(name, job, other -> expect("no run", other)));
        }));
        expect(false, HOLDFAST.get(name).held());
        expect(Recipes.Outcome.ALREADY_STARTED, RECIPES.once(name, job, run -> expect("no run", run)));

        thrown(IllegalArgumentException.class, () -> Recipes.Job.cron("0 6 * * *", ZoneOffset.ofHours(2)));
        thrown(IllegalArgumentException.class, () -> job.withWait(Duration.ofDays(2)));
        var badHour = Recipes.Job.cron("0 25 * * *", ZoneOffset.UTC);
        expect("invalid-argument", thrown(Holdfast.Problem.class, () -> RECIPES.once(name, badHour, run -> {})).code());
    }

    /** Checks that a schedule is refused, and that the error shows these schedules for cron and then for Quartz. */
    static void refused(String schedule, String... advice) {
        String message = thrown(IllegalArgumentException.class, () -> Recipes.Job.cron(schedule, ZoneOffset.UTC)).getMessage();
        expect(true, message.contains("Quartz counts weekdays differently"));
        var shown = Pattern.compile("write \"(.*?)\"").matcher(message).results().map(each -> each.group(1)).toList();
        expect(List.of(advice), shown);
        for (var each : advice) Recipes.Job.cron(each, ZoneOffset.UTC);
    }

    static void weekdays() {
        refused("0 6 * * 1-5", "0 6 * * mon-fri", "0 6 * * sun-thu");
        refused(" 0 0 6\t? * 2-6 * ", "0 0 6 ? * tue-sat *", "0 0 6 ? * mon-fri *");
        refused("0 0 6 ? * 5L", "0 0 6 ? * friL", "0 0 6 ? * thuL");
        refused("0 0 6 ? * 1#2", "0 0 6 ? * mon#2", "0 0 6 ? * sun#2");
        refused("0 6 * * MON,7", "0 6 * * mon,sun", "0 6 * * mon,sat");
        refused("0 6 * * 6-7", "0 6 * * sat-sun", "0 6 * * fri-sat");
        refused("0 6 * * 6-1", "0 6 * * sat,sun,mon", "0 6 * * fri-sun");
        refused("0 6 * * */2", "0 6 * * sun,tue,thu,sat", "0 6 * * sun,tue,thu,sat");
        refused("0 6 * * mon-fri/2", "0 6 * * mon,wed,fri", "0 6 * * mon,wed,fri");
        refused("0 6 * * 0-7", "0 6 * * sun,mon,tue,wed,thu,fri,sat");
        refused("0 6 * * 8");
        refused("0 6 * * */0");
        for (var each : List.of("@weekly", "*/5 1-5 1 1 *", "0 0 6 1 1 ? *", "0 6 * * mon#1", "0 6 * * FRIL")) {
            Recipes.Job.cron(each, ZoneOffset.UTC);
        }
    }

    static void elections() throws Exception {
        var name = "habits/a b+c&d=\u00e9";
        var leadership = RECIPES.campaign(name, "first", TTL);
        expect(new Recipes.Leader("first", "", leadership.token()), RECIPES.leader(name).orElseThrow());
        expect("lock-timeout", thrown(Holdfast.Problem.class, () -> RECIPES.campaign(name, "", TTL, Duration.ZERO)).code());
        thrown(Holdfast.Problem.class, () -> { leadership.proclaim("x".repeat(2000)); return null; });
        expect(true, leadership.held());
        leadership.close();
        expect(true, RECIPES.leader(name).isEmpty());
        thrown(IllegalStateException.class, () -> { leadership.proclaim("late"); return null; });
    }

    static void observers() throws Exception {
        var name = "habits/observed";
        thrown(Holdfast.Problem.class, () -> RECIPES.observe("", leader -> {}));
        var values = new LinkedBlockingQueue<String>();
        var threads = new LinkedBlockingQueue<Thread>();
        var observation = RECIPES.observe(name, leader -> {
            threads.add(Thread.currentThread());
            values.add(leader.map(Recipes.Leader::value).orElse("none"));
            if (leader.isEmpty()) throw new IllegalStateException("this must not end the observation");
        });
        expect("none", values.poll(20, TimeUnit.SECONDS));
        try (var leadership = RECIPES.campaign(name, "first", TTL)) {
            expect("first", values.poll(20, TimeUnit.SECONDS));
            observation.close();
            observation.ended().get();
            threads.take().join();
        }
        expect(0, values.size());
    }

    public static void main(String[] args) throws Exception {
        weekdays();
        jobs();
        System.out.println("jobs");
        elections();
        System.out.println("elections");
        observers();
        System.out.println("observers");
    }
}
