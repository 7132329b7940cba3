import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;

/** Sums allocated lists on a thread pool and on new threads, until the test says stop. */
public class Threads {
    static long sum() {
        List<Long> numbers = new ArrayList<>();
        for (long number = 0; number < 20_000; number++) numbers.add(number);
        return numbers.stream().mapToLong(Long::longValue).sum();
    }

    public static void main(String[] arguments) throws Exception {
        ExecutorService pool = Executors.newFixedThreadPool(4);
        Files.writeString(Path.of("pid"), ProcessHandle.current().pid() + "\n");
        while (!Files.exists(Path.of("stop"))) {
            FutureTask<Long> own = new FutureTask<>(Threads::sum);
            new Thread(own).start();
            List<Future<Long>> sums = new ArrayList<>(pool.invokeAll(Collections.<Callable<Long>>nCopies(4, Threads::sum)));
            sums.add(own);
            for (Future<Long> sum : sums) if (sum.get() != 199_990_000L) throw new AssertionError(sum.get());
            Files.writeString(Path.of("progress"), ".", StandardOpenOption.CREATE, StandardOpenOption.APPEND);
            Thread.sleep(20);
        }
        pool.shutdown();
        System.out.println("ok");
    }
}
