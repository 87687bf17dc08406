package quorate.client;

import java.util.Optional;
import quorate.client.Api.FlowFailure;
import quorate.client.Api.FlowStatus;

/** The flow failed or was killed. To try again, use a new client id. */
public final class FlowFailedException extends QuorateException {
  private static final long serialVersionUID = 1;

  /** The status as JSON, because an exception must be serializable. */
  private final String status;

  FlowFailedException(FlowStatus status) {
    super(describe(status), null);
    this.status = Json.GSON.toJson(status);
  }

  private static String describe(FlowStatus flow) {
    String state = Json.text(flow.state());
    return "flow %s (%s) %s: %s".formatted(flow.flowId(), flow.class_(), state, flow.error());
  }

  /** Returns the flow's final status. */
  public FlowStatus status() {
    return Json.GSON.fromJson(status, FlowStatus.class);
  }

  /** Returns the typed error. Use it instead of parsing the message. */
  public Optional<FlowFailure> failure() {
    return Optional.ofNullable(status().failure());
  }
}
