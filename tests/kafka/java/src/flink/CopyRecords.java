import java.util.HashMap;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Copies the values of NAME-in to NAME-out exactly once, in a Flink cluster within the process. */
public final class CopyRecords {
  private static final String LOOPBACK = "127.0.0.1";

  private CopyRecords() {}

  /**
   * Takes the bootstrap servers, NAME, the naming strategy of transactions, a folder for
   * checkpoints, and optionally the checkpoint to recover from. It runs until it is killed.
   */
  public static void main(String[] arguments) throws Exception {
    var settings = new HashMap<String, String>();
    settings.put("jobmanager.bind-host", LOOPBACK);
    settings.put("jobmanager.rpc.address", LOOPBACK);
    settings.put("taskmanager.bind-host", LOOPBACK);
    settings.put("taskmanager.host", LOOPBACK);
    settings.put("rest.bind-address", LOOPBACK);
    settings.put("rest.address", LOOPBACK);
    settings.put("rest.bind-port", "0");
    settings.put("restart-strategy.type", "none");
    settings.put("execution.checkpointing.interval", "1 s");
    settings.put("execution.checkpointing.dir", "file://" + arguments[3]);
    settings.put(
        "execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION");
    if (arguments.length > 4) {
      settings.put("execution.state-recovery.path", "file://" + arguments[4]);
    }

    String name = arguments[1];
    var source =
        KafkaSource.<String>builder()
            .setBootstrapServers(arguments[0])
            .setTopics(name + "-in")
            .setGroupId(name)
            .setStartingOffsets(OffsetsInitializer.earliest())
            .setValueOnlyDeserializer(new SimpleStringSchema())
            .build();
    // The sink asks for a transaction timeout of one hour.
    var sink =
        KafkaSink.<String>builder()
            .setBootstrapServers(arguments[0])
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
            .setTransactionalIdPrefix(name)
            .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(arguments[2]))
            .setRecordSerializer(
                KafkaRecordSerializationSchema.<String>builder()
                    .setTopic(name + "-out")
                    .setValueSerializationSchema(new SimpleStringSchema())
                    .build())
            .build();
    var job = StreamExecutionEnvironment.createLocalEnvironment(2, Configuration.fromMap(settings));
    job.fromSource(source, WatermarkStrategy.noWatermarks(), "in")
        .uid("in")
        .sinkTo(sink)
        .uid("out");
    job.execute(name);
  }
}
