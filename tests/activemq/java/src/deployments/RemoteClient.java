import jakarta.jms.Connection;
import jakarta.jms.ConnectionFactory;
import jakarta.jms.DeliveryMode;
import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.Topic;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.ActiveMQMessageConsumer;
import org.apache.activemq.RedeliveryPolicy;
import org.apache.activemq.command.ActiveMQDestination;
import org.apache.qpid.jms.JmsConnectionFactory;

/** A connection of ActiveMQ's client or Qpid JMS, with one session and at most one consumer. */
final class RemoteClient implements AutoCloseable {
  /** Has only the fields that its call needs. */
  record Request(
      String call,
      String url,
      String user,
      String password,
      int mode,
      String destination,
      String selector,
      String durable,
      boolean noLocal,
      long timeoutMs,
      int index,
      int outcome,
      Content content) {}

  private final List<Message> received = new ArrayList<>();
  private final Map<String, MessageProducer> producers = new HashMap<>();
  private Connection connection;
  private Session session;
  private MessageConsumer consumer;

  /** Returns the messages that the call has received or browsed. */
  List<Map<String, Object>> execute(Request request) throws JMSException {
    switch (request.call()) {
      case "receive" -> {
        return receive(request.timeoutMs());
      }
      case "browse" -> {
        return browse(request);
      }
      case "connect" -> connect(request);
      case "send" -> send(destination(request), request.content());
      case "publish" -> producer(request).send(session.createTextMessage(request.content().body()));
      case "subscribe" -> subscribe(request);
      case "acknowledge" -> acknowledge(received.get(request.index()), request.outcome());
      case "check" -> connection.getClientID(); // This throws if the connection has failed.
      case "commit" -> session.commit();
      case "undo" -> undo();
      case "poison" -> poison();
      case "cancel" -> consumer.close();
      case "unsubscribe" -> session.unsubscribe(request.durable());
      case "delete" -> delete(destination(request));
      case "close" -> close();
      default -> throw new IllegalArgumentException(request.call());
    }
    return List.of();
  }

  @Override
  public void close() throws JMSException {
    if (connection != null) {
      connection.close();
    }
  }

  private void connect(Request request) throws JMSException {
    ConnectionFactory factory =
        request.url().startsWith("amqp")
            ? new JmsConnectionFactory(request.url())
            : new ActiveMQConnectionFactory(request.url());
    connection = factory.createConnection(request.user(), request.password());
    connection.start();
    boolean isTransacted = request.mode() == Session.SESSION_TRANSACTED;
    session = connection.createSession(isTransacted, request.mode());
  }

  private Destination destination(Request request) throws JMSException {
    return Content.destination(session, request.destination());
  }

  private void send(Destination destination, Content content) throws JMSException {
    int mode = content.persistent() ? DeliveryMode.PERSISTENT : DeliveryMode.NON_PERSISTENT;
    var message = content.toMessage(session);
    try (var producer = session.createProducer(content.anonymous() ? null : destination)) {
      producer.setDisableMessageID(!content.hasId());
      if (content.anonymous()) {
        producer.send(destination, message, mode, content.priority(), content.ttlMs());
      } else {
        producer.send(message, mode, content.priority(), content.ttlMs());
      }
    }
  }

  /** Keeps the producer open, because closing it can wait until its messages are stored. */
  private MessageProducer producer(Request request) throws JMSException {
    if (!producers.containsKey(request.destination())) {
      producers.put(request.destination(), session.createProducer(destination(request)));
    }
    return producers.get(request.destination());
  }

  private void subscribe(Request request) throws JMSException {
    var from = destination(request);
    if (request.durable() == null) {
      consumer = session.createConsumer(from, request.selector(), request.noLocal());
    } else {
      consumer =
          session.createDurableSubscriber(
              (Topic) from, request.durable(), request.selector(), request.noLocal());
    }
  }

  private List<Map<String, Object>> receive(long timeoutMs) throws JMSException {
    var message = consumer.receive(timeoutMs);
    if (message == null) {
      return List.of();
    }
    received.add(message);
    return List.of(Content.describe(message));
  }

  private List<Map<String, Object>> browse(Request request) throws JMSException {
    var found = new ArrayList<Map<String, Object>>();
    try (var browser = session.createBrowser((Queue) destination(request), request.selector())) {
      var messages = browser.getEnumeration();
      while (messages.hasMoreElements()) {
        if (messages.nextElement() instanceof Message message) {
          found.add(Content.describe(message));
        }
      }
    }
    return found;
  }

  private void acknowledge(Message message, int outcome) throws JMSException {
    if (outcome != 0) {
      message.setIntProperty("JMS_AMQP_ACK_TYPE", outcome);
    }
    message.acknowledge();
  }

  private void undo() throws JMSException {
    if (session.getTransacted()) {
      session.rollback();
    } else {
      session.recover();
    }
  }

  /** ActiveMQ's client rejects messages only when they exceed its redeliveries. */
  private void poison() throws JMSException {
    var policy = ((ActiveMQMessageConsumer) consumer).getRedeliveryPolicy();
    policy.setMaximumRedeliveries(0);
    undo();
    policy.setMaximumRedeliveries(RedeliveryPolicy.NO_MAXIMUM_REDELIVERIES);
  }

  private void delete(Destination destination) throws JMSException {
    ((ActiveMQConnection) connection).destroyDestination((ActiveMQDestination) destination);
  }
}
