package quorate.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import com.google.gson.JsonElement;
import com.google.gson.JsonNull;
import java.io.IOException;
import java.io.InputStream;
import java.net.URI;
import java.net.URISyntaxException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.function.Supplier;
import javax.net.ssl.KeyManager;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import quorate.client.Api.ErrorCode;
import quorate.client.Api.FailureKind;
import quorate.client.Api.FlowHandle;
import quorate.client.Api.FlowState;
import quorate.client.Api.FlowStatus;
import quorate.client.Api.FlowStatusRequest;
import quorate.client.Api.ReattachFlowWithClientIdRequest;
import quorate.client.Api.StartFlow;

/**
 * A blocking client of one node, which fails over between its instances. Threads may share it, so
 * create one for the whole program with {@link #builder}.
 *
 * <p>Every call can throw {@link RejectedException} and {@link TimedOutException}. A flow start,
 * and a call that is not idempotent, can also throw {@link OutcomeUnknownException}.
 */
public final class Client extends Api.Operations implements AutoCloseable {
  private static final Duration FOREVER = ChronoUnit.FOREVER.getDuration();

  private Client(Transport transport) {
    super(transport, new Scope(null));
  }

  /** Returns a builder, which needs addresses and either a password or a token. */
  public static Builder builder() {
    return new Builder();
  }

  /**
   * Ends the client. Calls and feeds in progress throw a {@link QuorateException}. Before Java 21,
   * idle connections stay open until the client is garbage collected.
   *
   * <p>The flow of such a call may be running. Repeat the call on a new client, with the same
   * client id.
   */
  @Override
  public void close() {
    scope.close();
    transport.close();
  }

  /** Like {@link #runFlow(String, Map, String, Duration)}, without a timeout. */
  public JsonElement runFlow(String flow, Map<String, ?> arguments, String clientId) {
    return runFlow(flow, arguments, clientId, FOREVER);
  }

  /**
   * Starts a flow, unless {@code clientId} has already started it, and waits for its result.
   *
   * @param flow the name of the flow, such as {@code cash.Payment}
   * @param arguments values that Gson can convert to JSON. A {@code BigDecimal} becomes a string.
   * @param clientId an idempotency key from your own records, such as an invoice number
   * @param timeout the time to wait after the flow has started
   * @throws IllegalArgumentException if an argument has an anonymous or local class that is not a
   *     map, a collection or a record
   * @throws QuorateException if the client is closed or the thread is interrupted. The flow may be
   *     running, so repeat the call with the same client id.
   * @see #flowResult(Api.FlowHandle, Duration)
   */
  public JsonElement runFlow(
      String flow, Map<String, ?> arguments, String clientId, Duration timeout) {
    requireNonNull(clientId, "clientId");
    requireNonNull(timeout, "timeout");
    StartFlow request = new StartFlow(flow).withArguments(arguments).withClientId(clientId);
    return flowResult(startFlow(request), timeout);
  }

  /** Like {@link #flowResult(Api.FlowHandle, Duration)}, without a timeout. */
  public JsonElement flowResult(FlowHandle handle) {
    return flowResult(handle, FOREVER);
  }

  /**
   * Waits for a flow's result, across failovers.
   *
   * @return the result, which is {@link JsonNull} if the flow returns nothing
   * @throws FlowFailedException if the flow failed or was killed
   * @throws TimedOutException if the timeout has passed. The flow continues. During an outage, the
   *     exception may be late by the duration of one call.
   * @throws OutcomeUnknownException if the node no longer has the flow, or its client id now
   *     belongs to another flow
   * @throws QuorateException if the client is closed or the thread is interrupted. The flow
   *     continues.
   */
  public JsonElement flowResult(FlowHandle handle, Duration timeout) {
    FlowStatus status;
    try {
      status = awaitEnd(handle, Transport.now() + Transport.seconds(timeout));
    } catch (RejectedException error) {
      if (error.code() == ErrorCode.NOT_FOUND) {
        String message = "the flow started, but is gone: " + error.getMessage();
        throw new OutcomeUnknownException(message, error);
      }
      throw error;
    }
    if (status.state() == FlowState.COMPLETED) {
      return status.result() == null ? JsonNull.INSTANCE : status.result();
    }
    // A restore or a forced kill ends a flow whose transaction may still take effect.
    if (status.failure() != null && status.failure().kind() == FailureKind.OUTCOME_UNKNOWN) {
      throw new OutcomeUnknownException("flow " + status.flowId() + ": " + status.error(), null);
    }
    throw new FlowFailedException(status);
  }

  private FlowStatus awaitEnd(FlowHandle handle, double deadline) {
    while (true) {
      FlowStatus status = Polls.retry(scope, deadline, () -> poll(handle, deadline));
      // A client id can be used again after a restore or its removal.
      if (!status.flowId().equals(handle.flowId())) {
        String message = "flow %s is gone: its client id now belongs to flow %s";
        throw new OutcomeUnknownException(
            message.formatted(handle.flowId(), status.flowId()), null);
      }
      if (Polls.isFinished(status)) {
        return status;
      }
      if (Transport.now() >= deadline) {
        String message = "flow " + handle.flowId() + " is still " + Json.text(status.state());
        throw new TimedOutException(message, null);
      }
    }
  }

  private FlowStatus poll(FlowHandle handle, double deadline) {
    double remaining = Math.max(deadline - Transport.now(), 0);
    long wait = (long) Math.ceil(Math.min(remaining * 1000, Polls.WAIT_MILLIS));
    if (handle.clientId() == null) {
      return flowStatus(new FlowStatusRequest(handle.flowId()).withWaitMillis(wait));
    }
    var request = new ReattachFlowWithClientIdRequest(handle.clientId());
    return reattachFlowWithClientId(request.withWaitMillis(wait));
  }

  /** Like {@link #trackVault(String)}, starting now. */
  public VaultFeed trackVault() {
    return trackVault(null);
  }

  /**
   * Returns each vault update after {@code cursor} once, in order, across failovers.
   *
   * <p>The cursor "0" is the beginning, and null is now. After a restore of the node's database,
   * the feed throws a {@link RejectedException} with the code {@link Api.ErrorCode#STALE_CURSOR}.
   */
  public VaultFeed trackVault(String cursor) {
    return new VaultFeed(this, cursor);
  }

  /**
   * Returns all unfinished flows, and then each new or changed flow, across failovers.
   *
   * <p>Intermediate states may be skipped, but the end of every returned flow is reported once.
   */
  public FlowFeed watchFlows() {
    return new FlowFeed(this);
  }

  /** The options of a {@link Client}. A builder is for one thread. */
  public static final class Builder {
    private static final String ADDRESS_RULE =
        "addresses must be a list of URLs such as https://node.example:10004";

    private List<String> addresses = List.of();
    private String basicCredentials;
    private Supplier<String> token;
    private Path caFile;
    private KeyManager[] keys;
    private Duration callTimeout = Duration.ofSeconds(30);
    private Duration attemptTimeout = Duration.ofSeconds(5);

    private Builder() {}

    /** Sets the URL of each instance's {@code webAddress}, or of a load balancer. */
    public Builder addresses(List<String> urls) {
      addresses = urls.stream().map(Builder::checkAddress).toList();
      return this;
    }

    /** Sets the credentials of an RPC user. */
    public Builder password(String user, String password) {
      String pair = requireNonNull(user, "user") + ":" + requireNonNull(password, "password");
      basicCredentials = Base64.getEncoder().encodeToString(pair.getBytes(UTF_8));
      return this;
    }

    /**
     * Instead of a password, sets a function that returns a valid OIDC access token. Every request
     * calls it on the caller's thread, so it must be thread-safe and should cache the token.
     */
    public Builder token(Supplier<String> token) {
      this.token = requireNonNull(token, "token");
      return this;
    }

    /** Sets a PEM file with the certificates to trust instead of the JDK's. */
    public Builder caFile(Path file) {
      caFile = requireNonNull(file, "file");
      return this;
    }

    /**
     * Sets the private key and the certificate chain for a node that requires a client certificate.
     * The node still needs a password or a token.
     *
     * @param password the password of the private key in {@code store}
     * @throws IllegalArgumentException if the key cannot be read
     */
    public Builder clientCertificate(KeyStore store, char[] password) {
      try {
        var factory = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
        factory.init(requireNonNull(store, "store"), password);
        keys = factory.getKeyManagers();
      } catch (GeneralSecurityException error) {
        throw new IllegalArgumentException("cannot read the client certificate's key", error);
      }
      return this;
    }

    /** Sets the time for one call with all its retries. The default is 30 seconds. */
    public Builder callTimeout(Duration timeout) {
      callTimeout = checkPositive(timeout);
      return this;
    }

    /**
     * Sets the time without a response after which the next address is tried. The default is 5
     * seconds.
     */
    public Builder attemptTimeout(Duration timeout) {
      attemptTimeout = checkPositive(timeout);
      return this;
    }

    /**
     * Returns the client, which connects at its first call.
     *
     * @throws IllegalArgumentException if an option is missing, or the CA file cannot be read
     */
    public Client build() {
      if (addresses.isEmpty()) {
        throw new IllegalArgumentException(ADDRESS_RULE);
      }
      if ((token == null) == (basicCredentials == null)) {
        throw new IllegalArgumentException("pass either a user and a password, or a token");
      }
      return new Client(
          new Transport(addresses, authorization(), tls(), callTimeout, attemptTimeout));
    }

    private Supplier<String> authorization() {
      // The client must not depend on later changes to the builder.
      Supplier<String> bearer = token;
      String basic = basicCredentials;
      if (bearer == null) {
        return () -> "Basic " + basic;
      }
      return () -> "Bearer " + requireNonNull(bearer.get(), "the token function returned null");
    }

    private SSLContext tls() {
      try {
        if (keys == null && caFile == null) {
          return SSLContext.getDefault();
        }
        SSLContext context = SSLContext.getInstance("TLS");
        context.init(keys, caFile == null ? null : readTrust(caFile), null);
        return context;
      } catch (GeneralSecurityException error) {
        throw new IllegalStateException("cannot initialise TLS", error);
      }
    }

    private static TrustManager[] readTrust(Path file) {
      try (InputStream pem = Files.newInputStream(file)) {
        KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null, null);
        for (Certificate root : CertificateFactory.getInstance("X.509").generateCertificates(pem)) {
          store.setCertificateEntry("root " + store.size(), root);
        }
        if (store.size() == 0) {
          throw new CertificateException("the file has no certificate");
        }
        var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        factory.init(store);
        return factory.getTrustManagers();
      } catch (IOException | GeneralSecurityException error) {
        throw new IllegalArgumentException("cannot read the certificates in " + file, error);
      }
    }

    /** An address may contain a password, so the exception does not quote it. */
    private static String checkAddress(String address) {
      URI url;
      try {
        url = new URI(address);
      } catch (URISyntaxException error) {
        throw new IllegalArgumentException(ADDRESS_RULE);
      }
      boolean isHttp = "http".equals(url.getScheme()) || "https".equals(url.getScheme());
      boolean hasSuffix = url.getQuery() != null || url.getFragment() != null;
      if (!isHttp || hasSuffix || url.getHost() == null || url.getUserInfo() != null) {
        throw new IllegalArgumentException(ADDRESS_RULE);
      }
      return address.replaceFirst("/+$", "");
    }

    private static Duration checkPositive(Duration timeout) {
      if (timeout.isNegative() || timeout.isZero()) {
        throw new IllegalArgumentException("a timeout must be positive");
      }
      return timeout;
    }
  }
}
