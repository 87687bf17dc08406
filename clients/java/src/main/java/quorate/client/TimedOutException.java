package quorate.client;

/** There was no result in time. The call is idempotent or was never sent, so repeat it. */
public final class TimedOutException extends QuorateException {
  private static final long serialVersionUID = 1;

  TimedOutException(String message, Throwable cause) {
    super(message, cause);
  }
}
