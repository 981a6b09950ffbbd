import static java.nio.charset.StandardCharsets.UTF_8;

import jakarta.jms.BytesMessage;
import jakarta.jms.DeliveryMode;
import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import jakarta.jms.TextMessage;
import jakarta.jms.Topic;
import java.util.HashMap;
import java.util.Map;
import org.apache.activemq.command.ActiveMQMessage;

/** A message to send. Its properties include JMSType, JMSCorrelationID and JMSReplyTo. */
record Content(
    String body,
    boolean binary,
    boolean persistent,
    boolean anonymous,
    boolean hasId,
    int priority,
    long ttlMs,
    Map<String, Object> properties) {

  /** Takes an address such as {@code queue://orders}. */
  static Destination destination(Session session, String address) throws JMSException {
    var name = address.split("://", 2)[1];
    return address.startsWith("topic:") ? session.createTopic(name) : session.createQueue(name);
  }

  Message toMessage(Session session) throws JMSException {
    Message message = binary ? session.createBytesMessage() : session.createTextMessage(body);
    if (message instanceof BytesMessage bytes) {
      bytes.writeBytes(body.getBytes(UTF_8));
    }
    for (var name : properties.keySet()) {
      var value = properties.get(name);
      if (value instanceof Double number) {
        value = number.intValue();
      }
      switch (name) {
        case "JMSType" -> message.setJMSType((String) value);
        case "JMSCorrelationID" -> message.setJMSCorrelationID((String) value);
        case "JMSReplyTo" -> message.setJMSReplyTo(destination(session, (String) value));
        default -> message.setObjectProperty(name, value);
      }
    }
    return message;
  }

  /** Returns what an application can read from a message, with the names of STOMP's headers. */
  static Map<String, Object> describe(Message message) throws JMSException {
    var fields = new HashMap<String, Object>();
    for (var names = message.getPropertyNames(); names.hasMoreElements(); ) {
      var name = (String) names.nextElement();
      fields.put(name, message.getObjectProperty(name));
    }
    if (message instanceof TextMessage text) {
      fields.put("text", text.getText());
    } else if (message instanceof BytesMessage bytes) {
      var body = new byte[(int) bytes.getBodyLength()];
      bytes.reset();
      bytes.readBytes(body);
      fields.put("bytes", new String(body, UTF_8));
    }
    if (message instanceof ActiveMQMessage own) {
      fields.put("original-destination", address(own.getOriginalDestination()));
    }
    fields.put("destination", address(message.getJMSDestination()));
    fields.put("reply-to", address(message.getJMSReplyTo()));
    fields.put("type", message.getJMSType());
    fields.put("correlation-id", message.getJMSCorrelationID());
    fields.put("priority", message.getJMSPriority());
    fields.put("persistent", message.getJMSDeliveryMode() == DeliveryMode.PERSISTENT);
    fields.put("expires", message.getJMSExpiration());
    fields.put("timestamp", message.getJMSTimestamp());
    fields.put("redelivered", message.getJMSRedelivered());
    fields.put("JMSXDeliveryCount", message.getIntProperty("JMSXDeliveryCount"));
    fields.put("JMSXGroupID", message.getStringProperty("JMSXGroupID"));
    return fields;
  }

  private static String address(Destination destination) throws JMSException {
    if (destination instanceof Topic topic) {
      return "topic://" + topic.getTopicName();
    }
    return destination instanceof Queue queue ? "queue://" + queue.getQueueName() : null;
  }
}
