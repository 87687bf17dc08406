package quorate.client;

/** The call may have taken effect. Check the ledger before you repeat it. */
public final class OutcomeUnknownException extends QuorateException {
  private static final long serialVersionUID = 1;

  OutcomeUnknownException(String message, Throwable cause) {
    super(message, cause);
  }
}
