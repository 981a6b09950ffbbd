import java.io.IOException;
import java.util.HashSet;
import java.util.Objects;
import java.util.concurrent.Callable;

/** Holds the steps that the programs share. */
final class Checks {
  private Checks() {}

  static void expect(Object expected, Object actual) {
    if (!Objects.equals(expected, actual)) {
      throw new AssertionError("expected " + expected + ", but got " + actual);
    }
  }

  static void awaitNodeLoss() throws IOException {
    System.out.println("ready");
    System.in.read();
  }

  static void printAllBodies(Callable<String> next) throws Exception {
    for (var seen = new HashSet<String>(); seen.size() < 40; ) {
      var body = Objects.requireNonNull(next.call());
      seen.add(body);
      System.out.println(body);
    }
  }
}
