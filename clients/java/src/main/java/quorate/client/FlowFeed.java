package quorate.client;

import com.google.gson.JsonObject;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Set;
import quorate.client.Api.ErrorCode;
import quorate.client.Api.FlowState;
import quorate.client.Api.FlowStatus;
import quorate.client.Api.FlowUpdates;
import quorate.client.Api.StateMachinesFeedRequest;

/** The changes of the flows' statuses. See {@link Client#watchFlows}. */
public final class FlowFeed extends Feed<FlowStatus> {
  /** How many finished flows a feed remembers, because the node may report a flow's end twice. */
  private static final int MAX_FINISHED_FLOWS = 10_000;

  private final Map<String, FlowStatus> running = new HashMap<>();
  private final Set<String> finished = new LinkedHashSet<>();
  private long cursor;

  FlowFeed(Client client) {
    super(client);
    apply(node.stateMachinesFeed());
  }

  @Override
  void poll() {
    var request = new StateMachinesFeedRequest().withCursor(cursor);
    apply(node.stateMachinesFeed(request.withWaitMillis(Polls.WAIT_MILLIS)));
  }

  private void apply(FlowUpdates batch) {
    batch.flows().forEach(this::report);
    if (batch.all()) {
      // A flow that is missing from a snapshot has finished.
      Set<String> missing = new HashSet<>(running.keySet());
      batch.flows().forEach(flow -> missing.remove(flow.flowId()));
      missing.forEach(flowId -> report(outcome(running.get(flowId))));
    }
    cursor = batch.cursor();
  }

  private FlowStatus outcome(FlowStatus flow) {
    try {
      return node.flowStatus(flow.flowId());
    } catch (RejectedException error) {
      if (error.code() != ErrorCode.NOT_FOUND && error.code() != ErrorCode.PERMISSION_DENIED) {
        throw error;
      }
      // A copy through JSON keeps the fields that later versions of the record add.
      JsonObject gone = Json.GSON.toJsonTree(flow).getAsJsonObject();
      gone.addProperty("state", Json.text(FlowState.GONE));
      return Json.GSON.fromJson(gone, FlowStatus.class);
    }
  }

  private void report(FlowStatus flow) {
    String flowId = flow.flowId();
    if (finished.contains(flowId) || flow.equals(running.get(flowId))) {
      return;
    }
    pending.add(flow);
    if (!Polls.isFinished(flow)) {
      running.put(flowId, flow);
      return;
    }
    running.remove(flowId);
    finished.add(flowId);
    if (finished.size() > MAX_FINISHED_FLOWS) {
      finished.remove(finished.iterator().next());
    }
  }
}
