import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.TextMessage;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;

/** Provides the assertions of the scenarios. */
final class Expect {
  static final long PATIENCE_MS = Long.getLong("patience.ms", 30_000);
  private static final long POLL_MS = 20;

  /** Is a step that may fail. */
  interface Action {
    void run() throws Exception;
  }

  private Expect() {}

  static void that(boolean condition, String claim) {
    if (!condition) {
      throw new AssertionError("expected that " + claim);
    }
  }

  static void equal(Object expected, Object actual) {
    if (!Objects.deepEquals(expected, actual)) {
      throw new AssertionError("expected " + expected + " but got " + actual);
    }
  }

  static Message next(MessageConsumer consumer) throws JMSException {
    var message = consumer.receive(PATIENCE_MS);
    that(message != null, "a message arrives");
    return message;
  }

  static <T> T next(BlockingQueue<T> inbox) throws InterruptedException {
    var item = inbox.poll(PATIENCE_MS, TimeUnit.MILLISECONDS);
    that(item != null, "a message arrives");
    return item;
  }

  static String text(Message message) throws JMSException {
    return ((TextMessage) message).getText();
  }

  /** Checks the next messages, and returns the last of them. */
  static Message receives(MessageConsumer consumer, String... texts) throws JMSException {
    Message message = null;
    for (var text : texts) {
      message = consumer.receive(PATIENCE_MS);
      that(message != null, "the message '" + text + "' arrives");
      equal(text, text(message));
    }
    return message;
  }

  static void receivesInAnyOrder(MessageConsumer consumer, String... texts) throws JMSException {
    var missing = new ArrayList<>(List.of(texts));
    while (!missing.isEmpty()) {
      var message = consumer.receive(PATIENCE_MS);
      that(message != null, missing + " arrive");
      that(missing.remove(text(message)), "'" + text(message) + "' is one of " + missing);
    }
  }

  static void deliveryCount(int count, Message message) throws JMSException {
    equal(count, message.getIntProperty("JMSXDeliveryCount"));
    equal(count > 1, message.getJMSRedelivered());
  }

  static <T extends Exception> T refused(Class<T> kind, Action action) throws Exception {
    try {
      action.run();
    } catch (Exception error) {
      if (kind.isInstance(error)) {
        return kind.cast(error);
      }
      throw new AssertionError("expected " + kind.getName(), error);
    }
    throw new AssertionError("expected " + kind.getName() + " but the call succeeded");
  }

  static void eventually(String claim, Callable<Boolean> condition) throws Exception {
    long deadline = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(PATIENCE_MS);
    while (!condition.call()) {
      that(System.nanoTime() < deadline, claim);
      Thread.sleep(POLL_MS);
    }
  }
}
