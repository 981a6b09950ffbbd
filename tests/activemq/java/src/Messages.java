import jakarta.jms.BytesMessage;
import jakarta.jms.DeliveryMode;
import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.MapMessage;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.ObjectMessage;
import jakarta.jms.Session;
import jakarta.jms.StreamMessage;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.stream.Stream;
import org.apache.activemq.command.ActiveMQMessage;

/** Covers the types of messages and properties, and the standard headers. */
final class Messages {
  private static final String TEXT = "größe \u0000 日本 😀";
  // The client itself garbles NUL and supplementary characters in maps and properties.
  private static final List<Object> SCALARS =
      List.of(true, (byte) -1, (short) -2, -3, Long.MIN_VALUE, 1.5f, -2.25, "größe 日本", "");

  private Messages() {}

  @Scenario
  static void everyBodyArrivesUnchanged(Fixture f) throws Exception {
    exchangeBodies(f.sending(), f.queue(), f.session(1).createConsumer(f.queue()));
  }

  @Scenario
  static void compressedBodiesArriveUnchanged(Fixture f) throws Exception {
    var connection = f.connect(1);
    connection.setUseCompression(true);
    var session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
    exchangeBodies(session, f.topic(), f.session(2).createConsumer(f.topic()));
  }

  @Scenario
  static void propertiesKeepTheirTypes(Fixture f) throws Exception {
    var properties = new HashMap<String, Object>();
    SCALARS.forEach(value -> properties.put("p" + properties.size(), value));
    properties.put("nothing", null);
    properties.put("long", "x".repeat(10_000));
    properties.put("list", List.of(1, "two"));
    properties.put("map", Map.of("inner", Map.of("n", 1L)));
    properties.put("destination", "an ordinary property");
    var message = f.message("a");
    for (var property : properties.entrySet()) {
      message.setObjectProperty(property.getKey(), property.getValue());
    }
    f.send(f.queue(), message);
    var received = Expect.next(f.session(1).createConsumer(f.queue()));
    Expect.equal(properties.keySet(), ((ActiveMQMessage) received).getProperties().keySet());
    for (var property : properties.entrySet()) {
      var value = received.getObjectProperty(property.getKey());
      if (property.getValue() instanceof List) {
        Expect.equal(property.getValue().toString(), value.toString()); // Its strings are buffers.
      } else {
        Expect.equal(property.getValue(), value);
      }
    }
  }

  @Scenario
  static void headersArriveUnchanged(Fixture f) throws Exception {
    var full = f.message("full", "JMSXGroupID", "größe", "JMSXGroupSeq", 3);
    full.setJMSCorrelationID(TEXT);
    full.setJMSType("invoice");
    full.setJMSReplyTo(f.topic());
    var bare = f.message("bare");
    var producer = f.producer(f.queue());
    producer.send(full, DeliveryMode.PERSISTENT, 7, 3_600_000);
    producer.setDisableMessageTimestamp(true);
    producer.send(bare);
    var consumer = f.session(1).createConsumer(f.queue());
    Expect.equal(headers(full), headers(Expect.next(consumer)));
    Expect.equal(headers(bare), headers(Expect.next(consumer)));
  }

  @Scenario
  static void aReceivedMessageCanBeForwarded(Fixture f) throws Exception {
    f.send(f.queue(), f.message("a", "size", 3));
    var session = f.session(1);
    var consumer = session.createConsumer(f.queue());
    var received = Expect.next(consumer);
    session.createProducer(f.queue()).send(received);
    var again = Expect.receives(consumer, "a");
    Expect.equal(headers(received), headers(again));
    Expect.equal(3, again.getObjectProperty("size"));
  }

  private static List<Object> headers(Message message) throws JMSException {
    return Arrays.asList(
        message.getJMSMessageID(),
        message.getJMSTimestamp(),
        message.getJMSCorrelationID(),
        message.getJMSType(),
        message.getJMSReplyTo(),
        message.getJMSDestination(),
        message.getJMSDeliveryMode(),
        message.getJMSPriority(),
        message.getJMSExpiration(),
        message.getStringProperty("JMSXGroupID"),
        message.getIntProperty("JMSXGroupSeq"));
  }

  private static void exchangeBodies(Session session, Destination to, MessageConsumer consumer)
      throws JMSException {
    var producer = session.createProducer(to);
    for (var text : Arrays.asList(TEXT, "", null, "long ".repeat(20_000))) {
      producer.send(session.createTextMessage(text));
      Expect.equal(text, Expect.text(Expect.next(consumer)));
    }
    for (int size : new int[] {0, 300, 500_000}) {
      var content = new byte[size];
      new Random(size).nextBytes(content);
      var bytes = session.createBytesMessage();
      bytes.writeBytes(content);
      producer.send(bytes);
      var received = (BytesMessage) Expect.next(consumer);
      var copy = new byte[(int) received.getBodyLength()];
      received.readBytes(copy);
      Expect.equal(content, copy);
    }
    var map = session.createMapMessage();
    var stream = session.createStreamMessage();
    var values = Stream.concat(SCALARS.stream(), Stream.of('c', new byte[] {0, -1})).toList();
    for (var value : values) {
      map.setObject("v" + values.indexOf(value), value);
      stream.writeObject(value);
    }
    var object = session.createObjectMessage(TEXT);
    for (var message : List.of(map, stream, object, session.createMessage())) {
      producer.send(message);
    }
    var receivedMap = (MapMessage) Expect.next(consumer);
    var receivedStream = (StreamMessage) Expect.next(consumer);
    for (var value : values) {
      Expect.equal(value, receivedMap.getObject("v" + values.indexOf(value)));
      Expect.equal(value, receivedStream.readObject());
    }
    Expect.equal(TEXT, ((ObjectMessage) Expect.next(consumer)).getObject());
    Expect.equal(ActiveMQMessage.class, Expect.next(consumer).getClass());
  }
}
