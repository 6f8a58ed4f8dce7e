import java.time.Duration;
import java.util.Scanner;
import java.util.stream.IntStream;

class Cycles {
    static void cycle(Holdfast holdfast, String name) {
        try {
            holdfast.hold(name, Duration.ofMinutes(2), Duration.ofMinutes(4)).close();
        } catch (Holdfast.LockLost lost) {
            System.out.println(lost.reason());
        } catch (Exception error) {
            System.out.println(error);
        }
    }

    public static void main(String[] arguments) throws Exception {
        var holdfast = new Holdfast();
        for (var input = new Scanner(System.in); input.hasNext(); ) {
            int threads = input.nextInt(), count = input.nextInt();
            var name = input.next();
            var all = IntStream.range(0, threads).mapToObj(thread -> new Thread(() -> {
                for (int i = 0; i < count; i++) cycle(holdfast, name + "/" + thread);
            })).toList();
            all.forEach(Thread::start);
            for (var thread : all) thread.join();
            System.out.println("done");
        }
    }
}
