import jakarta.jms.JMSException;
import jakarta.jms.Message;
import java.util.Collections;
import java.util.Enumeration;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.core.env.MapPropertySource;
import org.springframework.jms.annotation.EnableJms;
import org.springframework.jms.annotation.JmsListener;
import org.springframework.jms.config.DefaultJmsListenerContainerFactory;
import org.springframework.jms.connection.CachingConnectionFactory;
import org.springframework.jms.core.JmsTemplate;

/** Covers Spring's JmsTemplate and annotated listeners, with their default settings. */
final class SpringApplications {
  private SpringApplications() {}

  /** Has a listener that replies, one with a selector, and one that fails at first. */
  public static final class Listeners {
    final BlockingQueue<String> seen = new LinkedBlockingQueue<>();

    /** Replies to the request's JMSReplyTo. */
    @JmsListener(destination = "${name}-requests")
    public String shout(String text) {
      return text.toUpperCase(Locale.ROOT);
    }

    /** Records the large orders. */
    @JmsListener(destination = "${name}", selector = "size > 5", concurrency = "2")
    public void order(String text) {
      seen.add(text);
    }

    /** Fails unless the message has been redelivered. */
    @JmsListener(destination = "${name}-retried", containerFactory = "transacted")
    public void retry(Message message) throws JMSException {
      if (!message.getJMSRedelivered()) {
        throw new IllegalArgumentException("the first attempt fails");
      }
      seen.add("retried " + Expect.text(message));
    }
  }

  /** Turns on the processing of annotated listeners. */
  @EnableJms
  public static final class Application {}

  @Scenario
  static void aTemplateSendsBrowsesAndReceives(Fixture f) throws Exception {
    // Each call opens and closes a connection.
    var sender = new JmsTemplate(f.factory(0));
    sender.convertAndSend(f.name, "a");
    sender.convertAndSend(f.name, Map.of("size", 3));
    sender.send(f.name, session -> f.message("c", "size", 9));
    var receiver = new JmsTemplate(f.factory(1));
    var browser = new JmsTemplate(f.factory(2));
    Integer waiting =
        browser.browse(
            f.name,
            (session, messages) -> {
              Enumeration<?> all = messages.getEnumeration();
              return Collections.list(all).size();
            });
    Expect.equal(3, waiting);
    Expect.equal("c", receiver.receiveSelectedAndConvert(f.name, "size = 9"));
    Expect.equal("a", receiver.receiveAndConvert(f.name));
    Expect.equal(Map.of("size", 3), receiver.receiveAndConvert(f.name));
    f.expectRemaining(f.queue());
  }

  @Scenario
  static void aCachingTemplatePublishesInTransactions(Fixture f) throws Exception {
    var subscriber = f.session(1).createConsumer(f.topic());
    var caching = new CachingConnectionFactory(f.factory(2));
    try {
      var template = new JmsTemplate(caching);
      template.setPubSubDomain(true);
      template.setSessionTransacted(true);
      for (var text : Fixture.numbers(3)) {
        template.convertAndSend(f.topic().getTopicName(), text);
      }
    } finally {
      caching.destroy();
    }
    Expect.receives(subscriber, Fixture.numbers(3));
  }

  @Scenario
  static void listenersReplySelectAndRetry(Fixture f) throws Exception {
    try (var context = new AnnotationConfigApplicationContext()) {
      var names = new MapPropertySource("names", Map.of("name", f.name));
      context.getEnvironment().getPropertySources().addFirst(names);
      for (var name : List.of("jmsListenerContainerFactory", "transacted")) {
        var containers = new DefaultJmsListenerContainerFactory();
        containers.setConnectionFactory(f.factory(1));
        if (name.equals("transacted")) {
          containers.setSessionTransacted(true);
        }
        context.registerBean(name, DefaultJmsListenerContainerFactory.class, () -> containers);
      }
      context.register(Application.class, Listeners.class);
      context.refresh();
      var seen = context.getBean(Listeners.class).seen;

      var template = new JmsTemplate(f.factory(2));
      var reply = template.sendAndReceive(f.name + "-requests", s -> s.createTextMessage("ping"));
      Expect.equal("PING", Expect.text(reply));
      f.send(f.queue(), f.message("small", "size", 1), f.message("large", "size", 9));
      Expect.equal("large", Expect.next(seen));
      template.convertAndSend(f.name + "-retried", "job");
      Expect.equal("retried job", Expect.next(seen));
    }
    f.expectRemaining(f.queue(), "small");
    f.expectRemaining(f.queue("-retried"));
  }
}
