import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.apache.activemq.ActiveMQSession;

/** Collects what several competing consumers receive. */
final class Inbox {
  /** Pairs a message with the number of the consumer that received it. */
  record Arrival(int consumer, Message message) {
    String text() throws JMSException {
      return Expect.text(message);
    }
  }

  private final BlockingQueue<Arrival> arrivals = new LinkedBlockingQueue<>();
  private final List<Session> sessions = new ArrayList<>();

  /** Starts consumers in order, each through the node that has its number. */
  Inbox(Fixture fixture, Destination destination, int consumers) throws JMSException {
    for (int node = 0; node < consumers; node++) {
      int number = node;
      sessions.add(fixture.session(node));
      var consumer = sessions.get(node).createConsumer(destination);
      consumer.setMessageListener(message -> arrivals.add(new Arrival(number, message)));
    }
  }

  Arrival next() throws InterruptedException {
    return Expect.next(arrivals);
  }

  void disconnect(int consumer) throws JMSException {
    // Stopping waits for the listener, so that its last message is acknowledged.
    ((ActiveMQSession) sessions.get(consumer)).getConnection().stop();
    Fixture.disconnect(sessions.get(consumer));
  }
}
