import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;
import org.apache.activemq.command.ActiveMQDestination;
import org.apache.activemq.command.ActiveMQMessage;
import org.apache.activemq.filter.BooleanExpression;
import org.apache.activemq.filter.MessageEvaluationContext;
import org.apache.activemq.selector.SelectorParser;

/**
 * Evaluates selectors with ActiveMQ's own parser. The input has lines {@code message
 * NAME:TYPE:VALUE...} and then lines {@code selector TEXT}, with values and texts in hexadecimal.
 * For each selector, the output has {@code invalid}, or one character for each message: 1 for a
 * match, 0 for none, and E for an exception.
 */
public final class SelectorOracle {
  private SelectorOracle() {}

  /** Serves standard input to its end. */
  public static void main(String[] arguments) throws Exception {
    BufferedReader input =
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    List<ActiveMQMessage> messages = new ArrayList<>();
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      String[] words = line.split(" ", -1);
      if (words[0].equals("selector")) {
        System.out.println(results(decode(words[1]), messages));
        continue;
      }
      ActiveMQMessage message = new ActiveMQMessage();
      for (int index = 1; index < words.length; index++) {
        String[] parts = words[index].split(":", -1);
        set(message, parts[0], parts[1], decode(parts[2]));
      }
      messages.add(message);
    }
  }

  private static String decode(String hex) {
    return new String(HexFormat.of().parseHex(hex), StandardCharsets.UTF_8);
  }

  private static void set(ActiveMQMessage message, String name, String type, String text)
      throws Exception {
    switch (name) {
      case "JMSType" -> message.setType(text);
      case "JMSCorrelationID" -> message.setCorrelationId(text);
      case "JMSMessageID" -> message.setJMSMessageID(text);
      case "JMSXGroupID" -> message.setGroupID(text);
      case "JMSXGroupSeq" -> message.setGroupSequence(Integer.parseInt(text));
      case "JMSPriority" -> message.setPriority(Byte.parseByte(text));
      case "JMSTimestamp" -> message.setTimestamp(Long.parseLong(text));
      case "JMSExpiration" -> message.setExpiration(Long.parseLong(text));
      case "JMSDeliveryMode" -> message.setPersistent(Boolean.parseBoolean(text));
      case "JMSReplyTo" -> message.setReplyTo(destination(text));
      case "JMSDestination" -> message.setDestination(destination(text));
      default -> message.setProperty(name, value(type, text));
    }
  }

  private static ActiveMQDestination destination(String name) {
    return ActiveMQDestination.createDestination(name, ActiveMQDestination.QUEUE_TYPE);
  }

  private static Object value(String type, String text) {
    return switch (type) {
      case "bool" -> Boolean.valueOf(text);
      case "JavaByte" -> Byte.valueOf(text);
      case "JavaShort" -> Short.valueOf(text);
      case "JavaInt" -> Integer.valueOf(text);
      case "int" -> Long.valueOf(text);
      case "JavaFloat" -> Float.valueOf(text);
      case "float" -> Double.valueOf(text);
      case "JavaChar" -> Character.valueOf(text.charAt(0));
      case "bytes" -> text.getBytes(StandardCharsets.UTF_8);
      case "NoneType" -> null;
      default -> text;
    };
  }

  private static String results(String selector, List<ActiveMQMessage> messages) {
    BooleanExpression expression;
    try {
      expression = SelectorParser.parse(selector);
    } catch (Exception error) {
      return "invalid";
    }
    StringBuilder results = new StringBuilder();
    for (ActiveMQMessage message : messages) {
      MessageEvaluationContext context = new MessageEvaluationContext();
      context.setMessageReference(message);
      try {
        results.append(expression.matches(context) ? '1' : '0');
      } catch (Exception error) {
        results.append('E');
      }
    }
    return results.toString();
  }
}
