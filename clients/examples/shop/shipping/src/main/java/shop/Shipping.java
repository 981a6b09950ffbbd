package shop;

import io.quorumq.client.OutgoingRecord;
import io.quorumq.client.QuorumqClient;
import io.quorumq.spring.QuorumqListener;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;

/** Ships each order that has been paid. */
@SpringBootApplication
public class Shipping {
  record Payment(String order, long cents) {}

  record Shipment(String order) {}

  private final QuorumqClient client;

  Shipping(QuorumqClient client) {
    this.client = client;
  }

  static void main(String[] arguments) {
    SpringApplication.run(Shipping.class, arguments);
  }

  /** A payment can arrive twice, and the deduplication id then prevents a second shipment. */
  @QuorumqListener(topic = "payments", subscription = "shipping", concurrency = "8", declare = true)
  void ship(Payment payment) {
    String order = payment.order();
    client.send(
        "shipments",
        OutgoingRecord.builder().key(order).dedupId(order).value(new Shipment(order)).build());
  }
}
