import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.command.ActiveMQQueue;

/** Repeats what JMS applications do besides sending and receiving. Each client has a connection. */
final class JmsPatterns {
  private interface Operation {
    void run() throws JMSException;
  }

  private final ActiveMQConnectionFactory factory;
  private final ActiveMQQueue queue;
  private final ActiveMQQueue other;
  private final byte[] body;
  private final List<ActiveMQConnection> connections = new ArrayList<>();

  JmsPatterns(ActiveMQConnectionFactory factory, ActiveMQQueue queue, int bodyBytes) {
    this.factory = factory;
    this.queue = queue;
    this.other = new ActiveMQQueue(queue.getPhysicalName() + ".other");
    this.body = new byte[bodyBytes];
  }

  JmsLoad.Outcome run(String pattern, int clients, long durationMs) throws Exception {
    var done = new AtomicInteger();
    var tasks = new ArrayList<Callable<Void>>();
    for (int i = 0; i < clients; i++) {
      var operation = prepare(pattern);
      tasks.add(() -> {
        long end = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(durationMs);
        while (System.nanoTime() < end) {
          operation.run();
          done.incrementAndGet();
        }
        return null;
      });
    }
    var threads = Executors.newFixedThreadPool(clients);
    long began = System.nanoTime();
    for (var task : threads.invokeAll(tasks)) {
      task.get();
    }
    final var outcome = new JmsLoad.Outcome(done.get(), System.nanoTime() - began);
    threads.shutdown();
    for (var connection : connections) {
      connection.close();
    }
    try (var connection = (ActiveMQConnection) factory.createConnection()) {
      connection.destroyDestination(other);
    }
    return outcome;
  }

  private Operation prepare(String pattern) throws JMSException {
    return switch (pattern) {
      case "request-temporary" -> requestWithTemporaryQueue();
      case "request-selector" -> requestWithSelector();
      case "reopen" -> reopen();
      case "commit-forward" -> commitForward();
      default -> throw new IllegalArgumentException("unknown command " + pattern);
    };
  }

  /** Makes the calls of Spring's {@code JmsTemplate.sendAndReceive} on a cached session. */
  private Operation requestWithTemporaryQueue() throws JMSException {
    startResponder();
    var session = session(Session.AUTO_ACKNOWLEDGE);
    var producer = session.createProducer(queue);
    return () -> {
      var replies = session.createTemporaryQueue();
      try (var consumer = session.createConsumer(replies)) {
        producer.send(request(session, replies));
        JmsLoad.next(consumer);
      }
      replies.delete();
    };
  }

  private Operation requestWithSelector() throws JMSException {
    startResponder();
    var session = session(Session.AUTO_ACKNOWLEDGE);
    var producer = session.createProducer(queue);
    return () -> {
      var request = request(session, other);
      producer.send(request);
      var selector = "JMSCorrelationID = '" + request.getJMSCorrelationID() + "'";
      try (var consumer = session.createConsumer(other, selector)) {
        JmsLoad.next(consumer);
      }
    };
  }

  private Operation reopen() throws JMSException {
    var session = session(Session.AUTO_ACKNOWLEDGE);
    return () -> session.createConsumer(queue).close();
  }

  /**
   * Each client has a message in both queues, and moves one in each direction in turn. With a
   * prefetch of 0, a client that has finished keeps no message from the others.
   */
  private Operation commitForward() throws JMSException {
    factory.getPrefetchPolicy().setQueuePrefetch(0);
    var session = session(Session.SESSION_TRANSACTED);
    var producer = session.createProducer(null);
    producer.send(queue, message(session));
    producer.send(other, message(session));
    session.commit();
    var queues = List.of(queue, other);
    var consumers = List.of(session.createConsumer(queue), session.createConsumer(other));
    var turn = new AtomicInteger();
    return () -> {
      int source = turn.getAndIncrement() % 2;
      JmsLoad.next(consumers.get(source));
      producer.send(queues.get(1 - source), message(session));
      session.commit();
    };
  }

  private void startResponder() throws JMSException {
    var session = session(Session.AUTO_ACKNOWLEDGE);
    var producer = session.createProducer(null);
    var requests = session.createConsumer(queue);
    requests.setMessageListener(request -> answer(session, producer, request));
  }

  private void answer(Session session, MessageProducer producer, Message request) {
    try {
      var reply = message(session);
      reply.setJMSCorrelationID(request.getJMSCorrelationID());
      producer.send(request.getJMSReplyTo(), reply);
    } catch (JMSException error) {
      throw new IllegalStateException(error);
    }
  }

  private Message request(Session session, Destination replyTo) throws JMSException {
    var request = message(session);
    request.setJMSReplyTo(replyTo);
    request.setJMSCorrelationID(UUID.randomUUID().toString());
    return request;
  }

  private Message message(Session session) throws JMSException {
    var message = session.createBytesMessage();
    message.writeBytes(body);
    return message;
  }

  private Session session(int mode) throws JMSException {
    var connection = (ActiveMQConnection) factory.createConnection();
    connections.add(connection);
    connection.start();
    return connection.createSession(mode == Session.SESSION_TRANSACTED, mode);
  }
}
