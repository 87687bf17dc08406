package quorate.client;

import java.util.Optional;
import quorate.client.Api.ErrorCode;
import quorate.client.Api.RpcError;

/** The node rejected the call or failed to execute it. */
public final class RejectedException extends QuorateException {
  private static final long serialVersionUID = 1;

  private final ErrorCode code;
  private final boolean retryable;
  private final String remedy;

  RejectedException(String method, RpcError error) {
    super(describe(method, error), null);
    code = error.code();
    retryable = error.retryable();
    remedy = error.remedy();
  }

  private static String describe(String method, RpcError error) {
    String remedy = error.remedy() == null ? "" : " (" + error.remedy() + ")";
    return method + ": " + error.code() + ": " + error.message() + remedy;
  }

  /** Returns the category of the error. Use it instead of parsing the message. */
  public ErrorCode code() {
    return code;
  }

  /** Returns whether the same call may succeed later. */
  public boolean retryable() {
    return retryable;
  }

  /** Returns the node's advice on how to fix the cause. */
  public Optional<String> remedy() {
    return Optional.ofNullable(remedy);
  }
}
