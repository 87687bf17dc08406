package quorate.client;

import quorate.client.Api.VaultTrackRequest;
import quorate.client.Api.VaultUpdate;
import quorate.client.Api.VaultUpdates;

/** The updates of the vault. See {@link Client#trackVault(String)}. */
public final class VaultFeed extends Feed<VaultUpdate> {
  /** The position after the last update received. */
  private String pollCursor;

  private volatile String cursor;

  VaultFeed(Client client, String start) {
    super(client);
    apply(node.vaultTrack(new VaultTrackRequest().withCursor(start)));
    cursor = start == null ? pollCursor : start;
  }

  /** Returns the position after the last update returned. Store it to resume after a restart. */
  public String cursor() {
    return cursor;
  }

  @Override
  public VaultUpdate next() {
    VaultUpdate update = super.next();
    cursor = update.cursor();
    return update;
  }

  @Override
  void poll() {
    var request = new VaultTrackRequest().withCursor(pollCursor).withWaitMillis(Polls.WAIT_MILLIS);
    apply(node.vaultTrack(request));
  }

  private void apply(VaultUpdates batch) {
    pending.addAll(batch.updates());
    pollCursor = batch.cursor();
  }
}
