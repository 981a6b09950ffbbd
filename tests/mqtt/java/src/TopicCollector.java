import java.util.Queue;
import org.eclipse.paho.client.mqttv3.IMqttDeliveryToken;
import org.eclipse.paho.client.mqttv3.MqttCallback;
import org.eclipse.paho.client.mqttv3.MqttMessage;

/** Adds the topic of each message to a queue. */
record TopicCollector(Queue<String> topics) implements MqttCallback {
  @Override
  public void connectionLost(Throwable cause) {
    topics.add("the connection was lost: " + cause);
  }

  @Override
  public void messageArrived(String topic, MqttMessage message) {
    topics.add(topic);
  }

  @Override
  public void deliveryComplete(IMqttDeliveryToken token) {}
}
