import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.eclipse.paho.client.mqttv3.MqttClient;
import org.eclipse.paho.client.mqttv3.MqttConnectOptions;
import org.eclipse.paho.client.mqttv3.persist.MemoryPersistence;
import org.eclipse.paho.mqttv5.client.MqttAsyncClient;
import org.eclipse.paho.mqttv5.client.MqttConnectionOptions;
import org.eclipse.paho.mqttv5.common.MqttSubscription;
import org.eclipse.paho.mqttv5.common.packet.MqttProperties;
import org.eclipse.paho.mqttv5.common.packet.UserProperty;

/** Runs both of Paho's clients against the three nodes whose URLs are its arguments. */
public final class PahoScenarios {
  private static final int MESSAGES = 20;

  private PahoScenarios() {}

  /** Prints the name of each scenario that passes, and exits at the first failure. */
  public static void main(String[] urls) {
    try {
      resumesVersion3(urls);
      System.out.println("3.1.1");
      keepsPropertiesOfVersion5(urls);
      System.out.println("5.0");
    } catch (Exception e) {
      e.printStackTrace();
      System.exit(1);
    }
    System.exit(0);
  }

  private static void resumesVersion3(String[] urls) throws Exception {
    String name = UUID.randomUUID().toString();
    MqttConnectOptions persistent = new MqttConnectOptions();
    persistent.setCleanSession(false);
    MqttClient first = new MqttClient(urls[0], name, new MemoryPersistence());
    first.connect(persistent);
    first.subscribe(name + "/+", 2);
    first.disconnect();

    MqttClient publisher = new MqttClient(urls[1], name + "-publisher", new MemoryPersistence());
    // Paho frees a message's slot on another thread, possibly after publish has returned.
    MqttConnectOptions roomy = new MqttConnectOptions();
    roomy.setMaxInflight(MESSAGES);
    publisher.connect(roomy);
    for (int number = 0; number < MESSAGES; number++) {
      publisher.publish(name + "/" + number, bytes("missed"), 1 + number / (MESSAGES / 2), false);
    }
    publisher.disconnect();

    BlockingQueue<String> topics = new LinkedBlockingQueue<>();
    MqttClient second = new MqttClient(urls[2], name, new MemoryPersistence());
    second.setCallback(new TopicCollector(topics));
    expect(true, second.connectWithResult(persistent).getSessionPresent());
    for (int number = 0; number < MESSAGES; number++) {
      expect(name + "/" + number, topics.poll(60, TimeUnit.SECONDS));
    }
    second.disconnect();
  }

  private static void keepsPropertiesOfVersion5(String[] urls) throws Exception {
    String name = UUID.randomUUID().toString();
    MqttAsyncClient subscriber = connectVersion5(urls[0]);
    MqttAsyncClient publisher = connectVersion5(urls[2]);
    BlockingQueue<List<UserProperty>> received = new LinkedBlockingQueue<>();
    MqttProperties identified = new MqttProperties();
    identified.setSubscriptionIdentifiers(List.of(0));
    subscriber
        .subscribe(
            new MqttSubscription(name, 2),
            null,
            null,
            (topic, message) -> received.add(message.getProperties().getUserProperties()),
            identified)
        .waitForCompletion();
    for (int qos = 0; qos <= 2; qos++) {
      MqttProperties properties = new MqttProperties();
      List<UserProperty> pairs =
          List.of(new UserProperty("a", "first"), new UserProperty("a", "qos " + qos));
      properties.setUserProperties(pairs);
      var message = new org.eclipse.paho.mqttv5.common.MqttMessage(bytes("x"), qos, false, null);
      message.setProperties(properties);
      publisher.publish(name, message).waitForCompletion();
      expect(pairs, received.poll(60, TimeUnit.SECONDS));
    }
  }

  private static MqttAsyncClient connectVersion5(String url) throws Exception {
    var persistence = new org.eclipse.paho.mqttv5.client.persist.MemoryPersistence();
    MqttAsyncClient client = new MqttAsyncClient(url, UUID.randomUUID().toString(), persistence);
    client.connect(new MqttConnectionOptions()).waitForCompletion();
    return client;
  }

  private static byte[] bytes(String text) {
    return text.getBytes(StandardCharsets.UTF_8);
  }

  private static void expect(Object expected, Object actual) {
    if (!expected.equals(actual)) {
      throw new IllegalStateException("expected " + expected + ", but got " + actual);
    }
  }
}
