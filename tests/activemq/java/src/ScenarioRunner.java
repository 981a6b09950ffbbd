import jakarta.jms.JMSException;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.lang.reflect.InvocationTargetException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;

/** Runs scenarios concurrently. It prints a line for each, and an indented trace for a failure. */
public final class ScenarioRunner {
  private static final int THREADS = 8;
  private static final ScheduledExecutorService WATCHDOG = Executors.newScheduledThreadPool(1);

  private ScenarioRunner() {}

  /** Takes the nodes' URLs, a prefix for destinations, and names like {@code Queues.browsing}. */
  public static void main(String[] arguments) throws Exception {
    Fixture.trustAuthority();
    var urls = List.of(arguments[0].split(","));
    var tasks = new ArrayList<Callable<Object>>();
    for (var name : List.of(arguments).subList(2, arguments.length)) {
      var prefix = arguments[1] + "-" + name.replace('.', '-');
      tasks.add(Executors.callable(() -> run(name, new Fixture(urls, prefix))));
    }
    Executors.newFixedThreadPool(THREADS).invokeAll(tasks);
    System.exit(0);
  }

  private static void run(String name, Fixture fixture) {
    // An interruption ends a call that the broker has not answered, and shows which one it was.
    var alarm =
        WATCHDOG.schedule(
            Thread.currentThread()::interrupt, 3 * Expect.PATIENCE_MS, TimeUnit.MILLISECONDS);
    try (fixture) {
      var parts = name.split("\\.");
      Class.forName(parts[0]).getDeclaredMethod(parts[1], Fixture.class).invoke(null, fixture);
    } catch (ReflectiveOperationException | JMSException failure) {
      var trace = new StringWriter();
      var cause = failure instanceof InvocationTargetException ? failure.getCause() : failure;
      cause.printStackTrace(new PrintWriter(trace));
      System.out.print(name + "\n" + trace.toString().indent(2));
      return;
    } finally {
      alarm.cancel(false);
    }
    System.out.print(name + "\n  passed\n");
  }
}
