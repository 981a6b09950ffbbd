import java.io.File;
import java.util.List;
import org.apache.activemq.broker.BrokerService;
import org.apache.activemq.broker.region.policy.PolicyEntry;
import org.apache.activemq.broker.region.policy.PolicyMap;
import org.apache.activemq.store.kahadb.KahaDBPersistenceAdapter;

/** Runs one ActiveMQ broker on loopback, with its data in the current directory. */
public final class EmbeddedBroker {
  private static final int HEAP_PERCENT = 70; // This is the value in the distribution's settings.
  private static final long DISK_BYTES = 8L << 30;

  private EmbeddedBroker() {}

  /** Takes the ports for OpenWire and STOMP. */
  public static void main(String[] arguments) throws Exception {
    var broker = new BrokerService();
    broker.setUseJmx(false);
    broker.setSchedulerSupport(true);
    broker.setDataDirectory("data");
    var store = new KahaDBPersistenceAdapter();
    store.setDirectory(new File("data/kahadb"));
    store.setJournalDiskSyncStrategy("always");
    broker.setPersistenceAdapter(store);

    var usage = broker.getSystemUsage();
    usage.getMemoryUsage().setPercentOfJvmHeap(HEAP_PERCENT);
    usage.getStoreUsage().setLimit(DISK_BYTES);
    usage.getTempUsage().setLimit(DISK_BYTES);
    usage.getJobSchedulerUsage().setLimit(DISK_BYTES);

    // ActiveMQ ignores priorities unless a policy enables them.
    var prioritized = new PolicyEntry();
    prioritized.setQueue("*.prioritized");
    prioritized.setPrioritizedMessages(true);
    var policies = new PolicyMap();
    policies.setPolicyEntries(List.of(prioritized));
    broker.setDestinationPolicy(policies);

    broker.addConnector("tcp://127.0.0.1:" + arguments[0]);
    broker.addConnector("stomp://127.0.0.1:" + arguments[1]);
    broker.start();
    System.out.println("The broker is ready.");
    broker.waitUntilStopped();
  }
}
