import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import org.apache.activemq.broker.BrokerService;
import org.apache.activemq.broker.region.policy.PolicyEntry;
import org.apache.activemq.broker.region.policy.PolicyMap;
import org.apache.activemq.store.kahadb.KahaDBPersistenceAdapter;

/** Runs an ActiveMQ broker and the {@link ClientServer} of generated deployments in one JVM. */
public final class DeploymentServer {
  private static final int EXPIRY_PERIOD_MS = 1000;
  private static final int DEAD_LETTERS_MAX = 100_000; // All deployments share ActiveMQ.DLQ.
  private static final int JOURNAL_FILE_BYTES = 4 << 20;

  private DeploymentServer() {}

  /** Takes the control port, and the URL of each of the broker's connectors. */
  public static void main(String[] arguments) throws Exception {
    var broker = newBroker();
    for (int i = 1; i < arguments.length; i++) {
      broker.addConnector(arguments[i]);
    }
    broker.start();
    int port = Integer.parseInt(arguments[0]);
    try (var control = new ServerSocket(port, 0, InetAddress.getByName("127.0.0.1"))) {
      System.out.println("The broker is ready.");
      ClientServer.accept(control);
    }
  }

  private static BrokerService newBroker() throws IOException {
    var policy = new PolicyEntry();
    policy.setPrioritizedMessages(true);
    policy.setMaxBrowsePageSize(DEAD_LETTERS_MAX);
    policy.setExpireMessagesPeriod(EXPIRY_PERIOD_MS);
    // A queue then dispatches a message before it confirms the send.
    policy.setOptimizedDispatch(true);
    var policies = new PolicyMap();
    policies.setDefaultEntry(policy);

    var store = new KahaDBPersistenceAdapter();
    store.setJournalDiskSyncStrategy("never");
    store.setJournalMaxFileLength(JOURNAL_FILE_BYTES);
    store.setConcurrentStoreAndDispatchQueues(false);

    var broker = new BrokerService();
    broker.setUseJmx(false);
    broker.setUseShutdownHook(false);
    broker.setSchedulerSupport(true);
    broker.setDestinationPolicy(policies);
    broker.setPersistenceAdapter(store);
    return broker;
  }
}
