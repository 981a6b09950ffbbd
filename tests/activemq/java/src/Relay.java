import jakarta.jms.TextMessage;
import java.nio.charset.StandardCharsets;
import java.util.List;
import org.apache.activemq.command.ActiveMQQueue;

/** Describes messages that other protocols sent, and sends some for them to receive. */
public final class Relay {
  private Relay() {}

  /** Takes a URL, the queue to read, a number of messages, and the queues to send to. */
  public static void main(String[] arguments) throws Exception {
    try (var f = new Fixture(List.of(arguments[0]), arguments[1])) {
      var consumer = f.sending().createConsumer(f.queue());
      for (int i = 0; i < Integer.parseInt(arguments[2]); i++) {
        var message = Expect.next(consumer);
        var body =
            message instanceof TextMessage
                ? "text " + Expect.text(message)
                : "bytes " + new String(message.getBody(byte[].class), StandardCharsets.UTF_8);
        var group = message.getStringProperty("JMSXGroupID");
        System.out.println(body + " " + group + " " + message.getLongProperty("count"));
      }
      for (var name : List.of(arguments).subList(3, arguments.length)) {
        var bytes = f.sending().createBytesMessage();
        bytes.writeBytes(new byte[] {0, -1});
        f.send(
            new ActiveMQQueue(name), f.message("größe 😀", "JMSXGroupID", "k", "count", 7), bytes);
      }
    }
  }
}
