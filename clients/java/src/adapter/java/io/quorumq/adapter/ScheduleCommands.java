package io.quorumq.adapter;

import io.quorumq.client.OutgoingRecord;
import io.quorumq.client.QuorumqClient;
import io.quorumq.client.ScheduleClient;
import io.quorumq.v1.CreateScheduleResponse;
import io.quorumq.v1.ListSchedulesRequest;
import io.quorumq.v1.ScheduleInfo;
import java.time.ZoneId;
import java.util.List;
import java.util.Map;

/** The commands for schedules. */
record ScheduleCommands(Adapter adapter) {
  void register() {
    adapter.query("schedules.create", c -> Json.message(create(c)));
    adapter.query("schedules.list", c -> Map.of("schedules", Json.messages(list(c))));
    adapter.query(
        "schedules.cancel", c -> Map.of("existed", schedules(c).cancel(c.string("schedule_id"))));
  }

  private ScheduleClient schedules(Command command) {
    QuorumqClient client = adapter.client(command);
    return command.has("namespace")
        ? client.schedules(command.string("namespace"))
        : client.schedules();
  }

  private CreateScheduleResponse create(Command command) {
    OutgoingRecord record = ProducerCommands.outgoing(command.object("record"));
    ScheduleClient.Builder builder =
        command.has("queue")
            ? schedules(command).toQueue(command.string("queue"), record)
            : schedules(command).toTopic(command.string("topic"), record);
    command.option("schedule_id", Command::string, builder::id);
    command.option("delay_ms", Command::duration, builder::delay);
    command.option("period_ms", Command::duration, builder::period);
    command.option("repeat", Command::number, builder::repeat);
    command.option("catch_up_ms", Command::duration, builder::catchUp);
    if (command.has("time_zone")) {
      builder.cron(command.string("cron"), ZoneId.of(command.string("time_zone")));
    } else {
      command.option("cron", Command::string, builder::cron);
    }
    return builder.create();
  }

  private List<ScheduleInfo> list(Command command) {
    var filter = ListSchedulesRequest.newBuilder().setPrefix(command.string("prefix"));
    filter.setTopic(command.string("topic")).setQueue(command.string("queue"));
    filter.setOnlyBlocked(command.flag("only_blocked", false));
    filter.setWithRecords(command.flag("with_records", false));
    return schedules(command).list(filter.build());
  }
}
