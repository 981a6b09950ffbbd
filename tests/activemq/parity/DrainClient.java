import jakarta.jms.BytesMessage;
import jakarta.jms.DeliveryMode;
import jakarta.jms.JMSException;
import jakarta.jms.MapMessage;
import jakarta.jms.Message;
import jakarta.jms.ObjectMessage;
import jakarta.jms.Session;
import jakarta.jms.StreamMessage;
import jakarta.jms.TextMessage;
import java.util.Arrays;
import java.util.List;
import java.util.TreeMap;
import org.apache.activemq.ActiveMQConnectionFactory;

/** Fills queues with each kind of JMS message, and prints what a JMS client sees in them. */
public final class DrainClient {
  private static final String TEXT = "text \0 \u00fc \ud83d\ude42";

  private DrainClient() {}

  /** Takes a URL, "fill" or "show", and queues whose names end with the kind of their messages. */
  public static void main(String[] arguments) throws Exception {
    try (var connection = new ActiveMQConnectionFactory(arguments[0]).createConnection()) {
      connection.start();
      var session = connection.createSession();
      for (var name : Arrays.copyOfRange(arguments, 2, arguments.length)) {
        var queue = session.createQueue(name);
        if (arguments[1].equals("fill")) {
          var producer = session.createProducer(queue);
          for (var message : messages(session, name)) {
            message.setJMSCorrelationID("correlation");
            message.setJMSType("type");
            message.setJMSReplyTo(session.createTopic("replies"));
            message.setStringProperty("text", "a:b\nc");
            producer.send(message, DeliveryMode.PERSISTENT, 7, 3_600_000);
          }
        }
        for (var found = session.createBrowser(queue).getEnumeration(); found.hasMoreElements(); ) {
          System.out.println(name + " " + describe((Message) found.nextElement()));
        }
      }
    }
  }

  private static List<Message> messages(Session session, String name) throws JMSException {
    var text = session.createTextMessage(TEXT);
    var bytes = session.createBytesMessage();
    bytes.writeBytes(new byte[] {0, -1, 2});
    if (name.endsWith("plain")) {
      return List.of(text, bytes, session.createBytesMessage());
    }
    if (name.endsWith("cut")) {
      return List.of(text, session.createTextMessage("cut\0\n"));
    }
    if (name.endsWith("grouped")) {
      text.setStringProperty("JMSXGroupID", "group");
      text.setIntProperty("JMSXGroupSeq", 3);
      return List.of(text);
    }
    var map = session.createMapMessage();
    map.setLong("key", 5);
    map.setShortProperty("short", (short) 2);
    map.setFloatProperty("float", 1.5f);
    map.setBooleanProperty("flag", true);
    var stream = session.createStreamMessage();
    stream.writeInt(9);
    return List.of(text, map, stream, session.createObjectMessage(TEXT), session.createMessage());
  }

  private static String describe(Message message) throws JMSException {
    var properties = new TreeMap<String, String>();
    for (var names = message.getPropertyNames(); names.hasMoreElements(); ) {
      var name = (String) names.nextElement();
      var value = message.getObjectProperty(name);
      properties.put(name, value.getClass().getSimpleName() + " " + value);
    }
    properties.remove("JMSXDeliveryCount"); // It rises for a message that a drain has returned.
    var fields =
        Arrays.asList(
            message.getClass().getSimpleName(),
            body(message),
            message.getJMSMessageID(),
            message.getJMSCorrelationID(),
            message.getJMSType(),
            message.getJMSReplyTo(),
            message.getJMSPriority(),
            message.getJMSDeliveryMode(),
            message.getJMSTimestamp(),
            message.getJMSExpiration(),
            message.getStringProperty("JMSXGroupID"),
            message.getIntProperty("JMSXGroupSeq"),
            properties);
    return fields.toString().replace("\n", "\\n");
  }

  private static Object body(Message message) throws JMSException {
    if (message instanceof TextMessage text) {
      return text.getText().codePoints().boxed().toList();
    } else if (message instanceof BytesMessage bytes) {
      var data = new byte[(int) bytes.getBodyLength()];
      bytes.readBytes(data);
      return Arrays.toString(data);
    } else if (message instanceof MapMessage map) {
      return map.getObject("key");
    } else if (message instanceof StreamMessage stream) {
      return stream.readObject();
    } else if (message instanceof ObjectMessage object) {
      return TEXT.equals(object.getObject());
    }
    return null;
  }
}
