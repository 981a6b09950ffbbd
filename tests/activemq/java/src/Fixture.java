import jakarta.jms.Connection;
import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;
import java.io.FileInputStream;
import java.io.IOException;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.stream.IntStream;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.ActiveMQSession;
import org.apache.activemq.command.ActiveMQQueue;
import org.apache.activemq.command.ActiveMQTopic;

/** Gives one scenario its own destinations and connections, which have default settings. */
final class Fixture implements AutoCloseable {
  final String name;
  private final List<String> urls;
  private final List<Connection> connections = new CopyOnWriteArrayList<>();
  private Session sending;

  Fixture(List<String> urls, String name) {
    this.urls = urls;
    this.name = name;
  }

  /** Trusts the certificate in JMS_CA_FILE, as an application's trust store would. */
  static void trustAuthority() throws GeneralSecurityException, IOException {
    var path = System.getenv("JMS_CA_FILE");
    if (path == null) {
      return;
    }
    var store = KeyStore.getInstance(KeyStore.getDefaultType());
    store.load(null, null);
    try (var file = new FileInputStream(path)) {
      var certificate = CertificateFactory.getInstance("X.509").generateCertificate(file);
      store.setCertificateEntry("authority", certificate);
    }
    var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
    trust.init(store);
    var context = SSLContext.getInstance("TLS");
    context.init(null, trust.getTrustManagers(), null);
    SSLContext.setDefault(context);
  }

  /** Nodes are numbered from 0. With a single broker, every number refers to it. */
  String url(int node) {
    return urls.get(node % urls.size());
  }

  ActiveMQConnectionFactory factory(int node) {
    var user = System.getenv("JMS_USER");
    return new ActiveMQConnectionFactory(user, System.getenv("JMS_PASSWORD"), url(node));
  }

  /** Returns a connection that is not started, and that is closed with the fixture. */
  ActiveMQConnection open(ActiveMQConnectionFactory factory) throws JMSException {
    var connection = (ActiveMQConnection) factory.createConnection();
    connections.add(connection);
    return connection;
  }

  /** Forgets a connection that has failed, because closing it would throw. */
  void abandon(Connection connection) {
    connections.remove(connection);
  }

  ActiveMQConnection connect(int node) throws JMSException {
    var connection = open(factory(node));
    connection.start();
    return connection;
  }

  /** Returns a session of a new connection. */
  Session session(int node, int mode) throws JMSException {
    return connect(node).createSession(mode == Session.SESSION_TRANSACTED, mode);
  }

  Session session(int node) throws JMSException {
    return session(node, Session.AUTO_ACKNOWLEDGE);
  }

  /** Returns a session of a new connection that has the scenario's client id. */
  Session identifiedSession(int node, int mode) throws JMSException {
    var connection = open(factory(node));
    connection.setClientID(name);
    connection.start();
    return connection.createSession(mode == Session.SESSION_TRANSACTED, mode);
  }

  Session identifiedSession(int node) throws JMSException {
    return identifiedSession(node, Session.AUTO_ACKNOWLEDGE);
  }

  /** Closes the session's connection. Unlike closing a session, this waits for the broker. */
  static void disconnect(Session session) throws JMSException {
    ((ActiveMQSession) session).getConnection().close();
  }

  ActiveMQQueue queue() {
    return queue("");
  }

  ActiveMQQueue queue(String suffix) {
    return new ActiveMQQueue(name + suffix);
  }

  ActiveMQTopic topic() {
    return topic("");
  }

  ActiveMQTopic topic(String suffix) {
    return new ActiveMQTopic(name + "-topic" + suffix);
  }

  /** Returns the session of node 0 that {@code send} uses. */
  Session sending() throws JMSException {
    if (sending == null) {
      sending = session(0);
    }
    return sending;
  }

  /** Returns a text message. Names and values of properties alternate. */
  TextMessage message(String text, Object... properties) throws JMSException {
    var message = sending().createTextMessage(text);
    for (int i = 0; i < properties.length; i += 2) {
      message.setObjectProperty((String) properties[i], properties[i + 1]);
    }
    return message;
  }

  MessageProducer producer(Destination destination) throws JMSException {
    return sending().createProducer(destination);
  }

  void send(Destination destination, Message... messages) throws JMSException {
    try (var producer = producer(destination)) {
      for (var message : messages) {
        producer.send(message);
      }
    }
  }

  void send(Destination destination, String... texts) throws JMSException {
    send(sending(), destination, texts);
  }

  static void send(Session session, Destination destination, String... texts) throws JMSException {
    try (var producer = session.createProducer(destination)) {
      for (var text : texts) {
        producer.send(session.createTextMessage(text));
      }
    }
  }

  static String[] numbers(int count) {
    return IntStream.range(0, count).mapToObj(Integer::toString).toArray(String[]::new);
  }

  /** Checks what remains in a queue, by consuming up to a marker instead of waiting. */
  void expectRemaining(Queue queue, String... texts) throws JMSException {
    send(queue, "end");
    var session = session(2);
    var consumer = session.createConsumer(queue);
    Expect.receives(consumer, texts);
    Expect.receives(consumer, "end");
    disconnect(session);
  }

  /** Returns a consumer of those dead letters whose property {@code scenario} is this name. */
  MessageConsumer deadLetters() throws JMSException {
    var selector = "scenario = '" + name + "'";
    return session(2).createConsumer(new ActiveMQQueue("ActiveMQ.DLQ"), selector);
  }

  @Override
  public void close() throws JMSException {
    for (var connection : connections) {
      connection.close();
    }
  }
}
