import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.TimeZone;
import org.apache.activemq.broker.scheduler.CronParser;

/** Prints the time that ActiveMQ schedules for each input line {@code AFTER_MS EXPRESSION}. */
public final class CronOracle {
  private CronOracle() {}

  /** Serves standard input to its end. */
  public static void main(String[] arguments) throws Exception {
    TimeZone.setDefault(TimeZone.getTimeZone("UTC"));
    BufferedReader input =
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      String[] words = line.split(" ", 2);
      System.out.println(CronParser.getNextScheduledTime(words[1], Long.parseLong(words[0])));
    }
  }
}
