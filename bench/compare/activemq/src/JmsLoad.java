import static java.nio.charset.StandardCharsets.UTF_8;

import jakarta.jms.BytesMessage;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.BitSet;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLongArray;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.command.ActiveMQQueue;

/**
 * Generates the load of the ActiveMQ comparison. Each input line is {@code COMMAND URL QUEUE
 * NUMBER...}, and is answered with a message count and a time in nanoseconds. One process serves
 * all rounds, so that they run compiled code. It exits if a message is lost or duplicated.
 */
public final class JmsLoad {
  private static final long PATIENCE_MS = 60_000;
  private static final byte[] PADDING = new byte[100 - Integer.BYTES];
  private static final int MESSAGES_PER_HELD_CONNECTION = 10;

  record Outcome(int messages, long nanoseconds) {}

  private final ActiveMQConnectionFactory factory;
  private final ActiveMQQueue queue;

  private JmsLoad(String url, String queue) {
    this.factory = new ActiveMQConnectionFactory(url);
    this.queue = new ActiveMQQueue(queue);
  }

  /** Runs commands until the input ends. */
  public static void main(String[] arguments) throws Exception {
    Thread.currentThread()
        .setUncaughtExceptionHandler((thread, error) -> {
          error.printStackTrace();
          System.exit(1); // The threads of open connections would keep the process alive.
        });
    var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    String line;
    while ((line = input.readLine()) != null) {
      var words = line.split(" ");
      var outcome = new JmsLoad(words[1], words[2]).run(words);
      System.out.println(outcome.messages() + " " + outcome.nanoseconds());
    }
  }

  private Outcome run(String[] words) throws Exception {
    return switch (words[0]) {
      case "create" -> requireEmpty();
      case "produce" -> produce(Integer.parseInt(words[3]), Long.parseLong(words[4]));
      case "fill" -> fill(Integer.parseInt(words[3]));
      case "consume" -> consume(Integer.parseInt(words[3]));
      case "work" ->
          work(Integer.parseInt(words[3]), Integer.parseInt(words[4]), Integer.parseInt(words[5]));
      case "hold" -> hold(Integer.parseInt(words[3]));
      case "delete" -> delete();
      default ->
          new JmsPatterns(factory, queue, Integer.parseInt(words[4]))
              .run(words[0], Integer.parseInt(words[3]), Long.parseLong(words[5]));
    };
  }

  /** Each producer has a connection, and waits for the response to each persistent message. */
  private Outcome produce(int producers, long durationMs) throws Exception {
    var connections = new ArrayList<ActiveMQConnection>();
    var tasks = new ArrayList<Callable<Void>>();
    var sent = new AtomicInteger();
    for (int i = 0; i < producers; i++) {
      connections.add(connect());
      var session = session(connections.get(i));
      var producer = session.createProducer(queue);
      tasks.add(() -> {
        long end = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(durationMs);
        while (System.nanoTime() < end) {
          producer.send(numbered(session, sent.getAndIncrement()));
        }
        return null;
      });
    }
    var threads = Executors.newFixedThreadPool(producers);
    long began = System.nanoTime();
    for (var task : threads.invokeAll(tasks)) {
      task.get();
    }
    var outcome = new Outcome(sent.get(), System.nanoTime() - began);
    threads.shutdown();
    for (var connection : connections) {
      connection.close();
    }
    return outcome;
  }

  /** Stores persistent messages quickly, by waiting only for the response to the last one. */
  private Outcome fill(int messages) throws JMSException {
    try (var connection = connect()) {
      var session = session(connection);
      var producer = session.createProducer(queue);
      for (int number = 0; number < messages; number++) {
        connection.setUseAsyncSend(number < messages - 1);
        producer.send(numbered(session, number));
      }
    }
    return new Outcome(messages, 0);
  }

  /** The time includes closing, which waits until the broker has handled the acknowledgements. */
  private Outcome consume(int messages) throws JMSException {
    var seen = new BitSet(messages);
    long began;
    try (var connection = connect()) {
      var session = session(connection);
      began = System.nanoTime();
      var consumer = session.createConsumer(queue);
      for (int i = 0; i < messages; i++) {
        seen.set(((BytesMessage) next(consumer)).readInt());
      }
    }
    var outcome = new Outcome(messages, System.nanoTime() - began);
    if (seen.nextClearBit(0) != messages) {
      throw new IllegalStateException("message " + seen.nextClearBit(0) + " did not arrive");
    }
    requireEmpty();
    return outcome;
  }

  /** Drains the queue through listeners. Like the other drains, it times the middle 80%. */
  private Outcome work(int messages, int consumers, int prefetch) throws Exception {
    factory.getPrefetchPolicy().setQueuePrefetch(prefetch);
    var seen = ConcurrentHashMap.<Integer>newKeySet(messages);
    var missing = new CountDownLatch(messages);
    var connections = new ArrayList<ActiveMQConnection>();
    var sessions = new ArrayList<Session>();
    for (int i = 0; i < consumers; i++) {
      connections.add(connect());
      sessions.add(session(connections.get(i)));
    }
    var marks = new int[] {messages / 10, messages - messages / 10};
    var times = new AtomicLongArray(marks.length);
    var received = new AtomicInteger();
    for (var session : sessions) {
      var consumer = session.createConsumer(queue);
      consumer.setMessageListener(message -> {
        seen.add(numberOf(message));
        int mark = Arrays.binarySearch(marks, received.incrementAndGet());
        if (mark >= 0) {
          times.set(mark, System.nanoTime());
        }
        missing.countDown();
      });
    }
    if (!missing.await(PATIENCE_MS, TimeUnit.MILLISECONDS) || seen.size() != messages) {
      throw new IllegalStateException((messages - seen.size()) + " messages did not arrive");
    }
    for (var connection : connections) {
      connection.close();
    }
    requireEmpty();
    return new Outcome(marks[1] - marks[0], times.get(1) - times.get(0));
  }

  /** Sends messages to consumers that each have a connection. */
  private Outcome hold(int consumers) throws Exception {
    int messages = consumers * MESSAGES_PER_HELD_CONNECTION;
    var missing = new CountDownLatch(messages);
    var connections = new ArrayList<ActiveMQConnection>();
    for (int i = 0; i < consumers; i++) {
      connections.add(connect());
      session(connections.get(i))
          .createConsumer(queue)
          .setMessageListener(m -> missing.countDown());
    }
    var outcome = fill(messages);
    if (!missing.await(PATIENCE_MS, TimeUnit.MILLISECONDS)) {
      throw new IllegalStateException(missing.getCount() + " messages did not arrive");
    }
    for (var connection : connections) {
      connection.close();
    }
    return outcome;
  }

  /** A queue is empty if a message that is sent now is the first to arrive. */
  private Outcome requireEmpty() throws JMSException {
    try (var connection = connect()) {
      var session = session(connection);
      session.createProducer(queue).send(session.createTextMessage("end"));
      if (!(next(session.createConsumer(queue)) instanceof TextMessage)) {
        throw new IllegalStateException("an acknowledged message arrived again");
      }
    }
    return new Outcome(0, 0);
  }

  private Outcome delete() throws JMSException {
    try (var connection = connect()) {
      connection.destroyDestination(queue);
    }
    return new Outcome(0, 0);
  }

  private ActiveMQConnection connect() throws JMSException {
    var connection = (ActiveMQConnection) factory.createConnection();
    connection.start();
    return connection;
  }

  private static Session session(ActiveMQConnection connection) throws JMSException {
    return connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
  }

  private static Message numbered(Session session, int number) throws JMSException {
    var message = session.createBytesMessage();
    message.writeInt(number);
    message.writeBytes(PADDING);
    return message;
  }

  private static int numberOf(Message message) {
    try {
      return ((BytesMessage) message).readInt();
    } catch (JMSException error) {
      throw new IllegalStateException(error);
    }
  }

  static Message next(MessageConsumer consumer) throws JMSException {
    var message = consumer.receive(PATIENCE_MS);
    if (message == null) {
      throw new IllegalStateException("a message did not arrive");
    }
    return message;
  }
}
