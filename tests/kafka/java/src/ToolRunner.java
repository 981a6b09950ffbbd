import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.reflect.InvocationTargetException;
import java.util.ArrayList;
import java.util.concurrent.CompletableFuture;
import org.apache.kafka.common.utils.internals.Exit;

/**
 * Runs the main methods of Kafka's console tools one after another, which saves starting a JVM for
 * each. Every input line is a call in JSON, and every output line is its result.
 */
public final class ToolRunner {
  /** A main class with its arguments and its standard input. */
  public record Call(String main, String[] arguments, String input) {}

  /** The exit status, and what the tool wrote to its standard output and standard error. */
  public record Result(int status, String output, String errors) {}

  /** Unwinds a tool that wants to end the JVM. */
  private static final class Exited extends Error {
    private static final long serialVersionUID = 1;
  }

  private ToolRunner() {}

  /** Serves calls until the input ends. */
  public static void main(String[] arguments) throws IOException, ReflectiveOperationException {
    var json = new ObjectMapper();
    var calls = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    var results = new PrintStream(System.out, true, UTF_8);
    for (String line = calls.readLine(); line != null; line = calls.readLine()) {
      results.println(json.writeValueAsString(run(json.readValue(line, Call.class))));
    }
  }

  private static Result run(Call call) throws ReflectiveOperationException {
    var output = new ByteArrayOutputStream();
    var errors = new ByteArrayOutputStream();
    System.setIn(new ByteArrayInputStream(call.input().getBytes(UTF_8)));
    System.setOut(new PrintStream(output, true, UTF_8));
    System.setErr(new PrintStream(errors, true, UTF_8));
    var shutdownHooks = new ArrayList<Runnable>();
    Exit.setShutdownHookAdder((name, hook) -> shutdownHooks.add(hook));
    // The first status counts, because a tool may catch Exited and exit again.
    var status = new CompletableFuture<Integer>();
    Exit.setExitProcedure((code, message) -> {
      status.complete(code);
      throw new Exited();
    });
    try {
      var main = Class.forName(call.main()).getMethod("main", String[].class);
      main.invoke(null, (Object) call.arguments());
    } catch (InvocationTargetException thrown) {
      if (status.complete(1)) {
        thrown.getCause().printStackTrace();
      }
    }
    shutdownHooks.forEach(Runnable::run); // The console producer flushes in one.
    return new Result(status.getNow(0), output.toString(UTF_8), errors.toString(UTF_8));
  }
}
