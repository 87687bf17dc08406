-- The tables of a node. All times are in microseconds since the Unix epoch, by the database's
-- clock. Sets of partitions are bit masks.

-- Leases, partitions and rollback detection.

-- A lease names a process that may write to a resource. Its generation is the fencing token.
-- Each instance has a row. A standby's row is released, and it has generation 0 and no term until
-- the instance first becomes active.
-- term: a random id of one acquisition of the lease. A rollback can repeat a generation.
-- wait_interval: the lease lapses after this time without a renewal. 0 in a released row means
--     that the instance has left or that its lease was revoked.
-- shared: 1 if other shared leases may be active at the same time.
-- profile: the instance's description of itself, which storage does not interpret.
-- drained, preferred: 1 if an operator has set the flag.
-- present_since: since when one process has renewed the row without a lapse.
CREATE TABLE leases (
    resource {text} NOT NULL,
    generation BIGINT NOT NULL,
    machine {text} NOT NULL,
    base_directory {text} NOT NULL,
    process_id BIGINT NOT NULL,
    process_started BIGINT NOT NULL,
    host {text} NOT NULL,
    acquired_at BIGINT NOT NULL,
    renewed_at BIGINT NOT NULL,
    renewals BIGINT NOT NULL,
    released BIGINT NOT NULL,
    term {bytes},
    wait_interval BIGINT NOT NULL,
    shared BIGINT NOT NULL,
    profile {text} NOT NULL,
    drained BIGINT NOT NULL,
    preferred BIGINT NOT NULL,
    present_since BIGINT NOT NULL,
    CONSTRAINT leases_instance PRIMARY KEY (resource, machine, base_directory)
);

-- One row per term. It outlives the lease's row.
CREATE TABLE lease_history (
    resource {text} NOT NULL,
    generation BIGINT NOT NULL,
    machine {text} NOT NULL,
    base_directory {text} NOT NULL,
    process_id BIGINT NOT NULL,
    process_started BIGINT NOT NULL,
    host {text} NOT NULL,
    acquired_at BIGINT NOT NULL,
    PRIMARY KEY (resource, generation)
);

-- Each writer counts its commits in a log of its own. Closed logs are kept, because a position can
-- name them at any later time.
-- is_latest: 1 in the row of a slot. A new log takes that row over, and a copy keeps the old log.
-- term: the lease term that may commit in the log, or NULL if the log is closed.
-- started_at: the start of the term. It increases from term to term, even if the clock goes back.
-- commits: the number of the log's last commit. A new log continues the count of its slot.
-- block: the place of the slot's last commit in the feeds.
-- The other columns hold the number of the slot's last commit that changed each topic.
CREATE TABLE commit_logs (
    id {bytes} NOT NULL PRIMARY KEY,
    slot BIGINT NOT NULL CHECK (slot >= 0 AND slot < 64),
    is_latest BIGINT NOT NULL,
    term {bytes},
    generation BIGINT NOT NULL,
    started_at BIGINT NOT NULL,
    commits BIGINT NOT NULL,
    block BIGINT NOT NULL DEFAULT 0,
    inbox BIGINT NOT NULL DEFAULT 0,
    outbox BIGINT NOT NULL DEFAULT 0,
    vault BIGINT NOT NULL DEFAULT 0,
    flow_changes BIGINT NOT NULL DEFAULT 0,
    requests BIGINT NOT NULL DEFAULT 0,
    settings BIGINT NOT NULL DEFAULT 0
);
CREATE UNIQUE INDEX commit_logs_latest ON commit_logs (slot) WHERE is_latest = 1;

{postgres -- A session that cached blocks would use them out of order.
CREATE SEQUENCE quorate_blocks CACHE 1 OWNED BY commit_logs.block;

-- Aborts a commit whose statement has not found or changed the number of rows that it expects.
CREATE OR REPLACE FUNCTION quorate_require_rows(actual BIGINT, required BIGINT) RETURNS BIGINT
LANGUAGE plpgsql AS $$
BEGIN
    IF actual <> required THEN
        RAISE EXCEPTION 'a condition of the commit is not met: % rows instead of %', actual, required
            USING ERRCODE = 'QR001', HINT = 'Quorate handles this by itself.';
    END IF;
    RETURN actual;
END $$;}

-- term: the lease term that owns the partition. It is free unless an active lease has this term.
-- epoch: the number of times that the partition has been granted to a new owner.
CREATE TABLE partitions (
    id BIGINT NOT NULL PRIMARY KEY,
    term {bytes},
    epoch BIGINT NOT NULL
);
INSERT INTO partitions (id, epoch)
WITH RECURSIVE ids (id) AS (SELECT 0 UNION ALL SELECT id + 1 FROM ids WHERE id < 63)
SELECT id, 0 FROM ids;

-- Transactions lock these rows to order what no key orders. See the module `row_locks`.
CREATE TABLE row_locks (name {text} NOT NULL PRIMARY KEY);
INSERT INTO row_locks (name) VALUES ('control'), ('settings'), ('deposits'), ('notary');

-- The recent gains and losses of partitions.
-- number: exceeds that of every event that was committed before. It is not unique, because a unique
--     key would make concurrent releases and revocations wait for each other.
-- instance, generation, acquired_at: the lease term.
-- owned: all partitions of the term, after a gain or before a loss. changed: those gained or lost.
-- reason: why they were lost. NULL for a gain.
-- planned: 0 if the instance did not stop gracefully. occurred_at is then its last heartbeat.
CREATE TABLE ownership_events (
    number BIGINT NOT NULL,
    instance {text} NOT NULL,
    generation BIGINT NOT NULL,
    acquired_at BIGINT NOT NULL,
    owned BIGINT NOT NULL,
    changed BIGINT NOT NULL,
    reason {text},
    error_code {text},
    planned BIGINT NOT NULL,
    occurred_at BIGINT NOT NULL
);
CREATE INDEX ownership_events_number ON ownership_events (number);

-- Requests to the owners of partitions, and their responses.
-- answered: 0 in a request, and otherwise the partitions that the response covers.
-- pending: the partitions for which a request has no response yet, and 0 in a response.
CREATE TABLE instance_requests (
    request_id {bytes} NOT NULL,
    answered BIGINT NOT NULL,
    pending BIGINT NOT NULL,
    expires_at BIGINT NOT NULL,
    body {bytes} NOT NULL,
    PRIMARY KEY (request_id, answered)
);

-- The one row that describes the database as a whole.
-- incarnation: changes whenever a restore is recorded.
-- valid_from: lease terms that started earlier are no evidence of a rollback.
-- newest_evidence: the start of the newest term that has proved a rollback.
-- quarantine: why no instance may use the database, or NULL.
-- quarantine_cause: 1 commits that an instance has seen are lost, 2 another node's evidence, else 0.
-- timeline, synchronous: how a notary last saw the PostgreSQL server replicate.
-- block_offset: what a commit adds to the sequence's value to get its block.
-- flow_change_offset: what a commit adds to its block to number its flow changes and distribution
--     records. It starts at the current time, so that a cursor from another database is not
--     mistaken for one of this database. It never decreases.
-- flow_changes_deleted: the number up to which flow changes may have been deleted.
CREATE TABLE database_state (
    singleton BIGINT NOT NULL PRIMARY KEY CHECK (singleton = 1),
    database_id {bytes} NOT NULL,
    incarnation BIGINT NOT NULL,
    valid_from BIGINT NOT NULL,
    newest_evidence BIGINT NOT NULL,
    quarantine {text},
    quarantine_cause BIGINT NOT NULL DEFAULT 0,
    timeline BIGINT,
    synchronous BIGINT NOT NULL,
    block_offset BIGINT NOT NULL DEFAULT 0,
    flow_change_offset BIGINT NOT NULL,
    flow_changes_deleted BIGINT NOT NULL
);
INSERT INTO database_state (singleton, database_id, incarnation, valid_from, newest_evidence,
        synchronous, flow_change_offset, flow_changes_deleted)
    VALUES (1, {random16}, 0, 0, 0, 0, {start}, {start});

-- The ledger.

-- status: 0 in flight, 1 final.
-- visibility: which outputs the vault keeps: 0 none, 1 relevant, 2 all.
-- accepted: the visibility that the node has agreed to by recording it as in flight, or 0.
-- abandoned: 1 if its flow has ended without a result, so that the node cancels it while in flight.
-- hidden: 1 while only flows that act for a fresh key have recorded it; see decision 0069.
-- client_tag: the tag of the client id whose flow made the transaction.
-- version: identifies the commit that last wrote the row, not counting abandoned.
CREATE TABLE transactions (
    tx_id {bytes} NOT NULL PRIMARY KEY,
    bytes {bytes} NOT NULL,
    status BIGINT NOT NULL,
    visibility BIGINT NOT NULL,
    recorded_at BIGINT NOT NULL,
    generation BIGINT NOT NULL,
    accepted BIGINT NOT NULL DEFAULT 0,
    abandoned BIGINT NOT NULL DEFAULT 0,
    hidden BIGINT NOT NULL DEFAULT 0,
    client_tag {bytes},
    version BIGINT NOT NULL DEFAULT 0
);
-- Finds the in-flight transactions without scanning the final ones.
CREATE INDEX transactions_in_flight ON transactions (recorded_at) WHERE status = 0;

-- The transactions that can never be notarised. Their notary cancels them again after a rollback.
CREATE TABLE void_transactions (
    notary {text} NOT NULL,
    tx_id {bytes} NOT NULL,
    PRIMARY KEY (notary, tx_id)
);

-- The transactions that informed parties have yet to accept. Only final ones are delivered.
-- recipient: the party's identity key. flow: selects its responder. due_at: the next attempt.
CREATE TABLE deliveries (
    tx_id {bytes} NOT NULL,
    recipient {text} NOT NULL,
    flow {text} NOT NULL,
    failures BIGINT NOT NULL,
    due_at BIGINT NOT NULL,
    PRIMARY KEY (tx_id, recipient)
);
-- The condition is always true. It keeps a lookup by primary key from using this index.
CREATE INDEX deliveries_due ON deliveries (recipient, due_at) WHERE failures >= 0;

-- On a notary's worker, the encrypted parcels that members have deposited.
-- starts_at, ends_at: the bytes that the member had ever deposited before and after the parcel.
CREATE TABLE deposits (
    member {text} NOT NULL,
    starts_at BIGINT NOT NULL,
    ends_at BIGINT NOT NULL,
    stored_at BIGINT NOT NULL,
    parcel {bytes} NOT NULL,
    PRIMARY KEY (member, starts_at)
) {uncompressed};
CREATE INDEX deposits_stored ON deposits (stored_at);

-- Distribution records: the transactions that were exchanged with each peer.
-- seq: orders a peer's records by the blocks of their commits. exchanged_at: the first exchange.
-- sent: 1 if this node sent the transaction, 0 if it received it.
-- visibility: which outputs the peer's vault keeps, coded as in transactions.
CREATE TABLE distributions (
    tx_id {bytes} NOT NULL,
    peer {text} NOT NULL,
    seq BIGINT NOT NULL,
    exchanged_at BIGINT NOT NULL,
    sent BIGINT NOT NULL,
    visibility BIGINT NOT NULL,
    client_tag {bytes},
    PRIMARY KEY (tx_id, peer)
) {clustered};
-- The condition is always true. It keeps a lookup by primary key from using this index.
CREATE INDEX distributions_peer ON distributions (peer, seq, tx_id) WHERE sent >= 0;

-- content_id: the key of its rows in attachment_pieces. proof: see decision 0062.
CREATE TABLE attachments (
    id {bytes} NOT NULL PRIMARY KEY,
    uploader {text} NOT NULL,
    stored_at BIGINT NOT NULL,
    content_id {bytes} NOT NULL,
    size BIGINT NOT NULL,
    proof {bytes} NOT NULL
);
CREATE INDEX attachments_stored ON attachments (stored_at);

-- Content that is not an attachment: it is being written, waits for its transaction, or is garbage.
-- flow_id: the flow with which it ends. Without one, it ends some time after written_at.
-- peer, staged_bytes: the sender, and what counts against its limit.
-- size: the bytes written so far. discarded: 1 once its deletion has begun.
CREATE TABLE attachment_drafts (
    content_id {bytes} NOT NULL PRIMARY KEY,
    flow_id {bytes},
    peer {text},
    staged_bytes BIGINT NOT NULL,
    size BIGINT NOT NULL,
    written_at BIGINT NOT NULL,
    discarded BIGINT NOT NULL
);
CREATE INDEX attachment_drafts_peer ON attachment_drafts (peer);

-- Each content_id is that of one attachment or of one draft. starts_at: the offset of the bytes.
CREATE TABLE attachment_pieces (
    content_id {bytes} NOT NULL,
    starts_at BIGINT NOT NULL,
    bytes {bytes} NOT NULL,
    PRIMARY KEY (content_id, starts_at)
);

-- status: 0 sending, 1 receiving, 2 finished. staged_bytes: what counts against the peer's limit.
-- block: that of the transfer's first commit. It orders the transfers that wait for admission.
CREATE TABLE backchain_transfers (
    transfer_id {bytes} NOT NULL PRIMARY KEY,
    flow_id {bytes} NOT NULL,
    peer {text} NOT NULL,
    status BIGINT NOT NULL,
    staged_bytes BIGINT NOT NULL,
    block BIGINT NOT NULL
);
CREATE INDEX backchain_transfers_peer ON backchain_transfers (peer);

-- The keys and values of each transfer, which only its flow interprets.
CREATE TABLE backchain_staging (
    transfer_id {bytes} NOT NULL,
    name {bytes} NOT NULL,
    content {bytes} NOT NULL,
    PRIMARY KEY (transfer_id, name)
) {uncompressed};

-- The files into which history was pruned. checksum: the file's SHA-256 hash. instance: the one that
-- has written it. pruned: the number of transactions that have left the database.
CREATE TABLE archives (
    id BIGINT NOT NULL PRIMARY KEY,
    checksum {bytes} NOT NULL UNIQUE,
    created_at BIGINT NOT NULL,
    file {text} NOT NULL,
    instance {text} NOT NULL,
    pruned BIGINT NOT NULL
);

-- The tombstones of pruned transactions. archive: an id in archives.
-- visibility: which outputs the vault had kept, coded as in transactions.
-- states: the number of its vault states that are only in archives. A transaction that has arrived again
--     is pruned into a second archive without them, and its tombstone must outlast the import of that one.
-- outputs: the indexes of its vault states that were pruned, each followed by a comma.
-- first_archive: the archive that the tombstone names again after that import.
-- evidence: what a recovering notary needs to record the inputs as spent, or NULL.
CREATE TABLE archived_transactions (
    tx_id {bytes} NOT NULL PRIMARY KEY,
    archive BIGINT NOT NULL,
    visibility BIGINT NOT NULL,
    states BIGINT NOT NULL,
    outputs {text} NOT NULL,
    first_archive BIGINT NOT NULL,
    evidence {bytes}
);

-- The attachments that were ever pruned. archive: an id in archives.
CREATE TABLE archived_attachments (
    id {bytes} NOT NULL PRIMARY KEY,
    archive BIGINT NOT NULL
);

-- The open run of archiving, if there is one. It prunes only history from before cutoff.
CREATE TABLE archive_runs (
    singleton BIGINT NOT NULL PRIMARY KEY,
    run {bytes} NOT NULL,
    cutoff BIGINT NOT NULL
);

-- The transactions and attachments that must not be archived; see decision 0072.
-- holder: a flow or a run. A pin counts while that flow is unfinished, or that run is open.
CREATE TABLE pins (
    id {bytes} NOT NULL,
    holder {bytes} NOT NULL,
    pinned_at BIGINT NOT NULL,
    PRIMARY KEY (id, holder)
);

-- The vault.

-- A row without produced_seq has no content. It records that a state which the vault does not hold
-- is consumed, because the transaction that produced it may be recorded later.
-- status: 0 unconsumed, 1 consumed. An unconsumed state is unusable if it has one of these bits:
--     2 forged with a retired notary's key, 4 its key is lost.
-- participants: the hashes of the participants' keys, 32 bytes each.
-- account_1, account_2: the accounts among them; see the module `participants`.
-- fresh_owners: the node's own fresh keys among them, each with its owner, or NULL.
-- pool_key, subpool_key, quantity: set if the state's application schema has a selection index.
-- due_at: when a scheduled state starts its flow. It is kept afterwards, so that a backfill does
--     not schedule the state again.
-- due_flow: the name of that flow, or NULL if it has started or this node is not a participant.
-- due_failures: how often that flow has failed. Each failure sets due_at and due_flow again.
-- due_paused: 1 if the next attempt starts as a paused flow.
CREATE TABLE vault_states (
    tx_id {bytes} NOT NULL,
    idx BIGINT NOT NULL,
    state_type {text},
    contract {text},
    notary {text},
    state {bytes},
    participants {bytes},
    account_1 BIGINT,
    account_2 BIGINT,
    fresh_owners {bytes},
    status BIGINT NOT NULL,
    produced_seq BIGINT,
    recorded_at BIGINT,
    consumed_seq BIGINT,
    consumed_at BIGINT,
    consumed_by {bytes},
    pool_key BIGINT,
    subpool_key BIGINT,
    quantity BIGINT,
    due_at BIGINT,
    due_flow {text},
    due_failures BIGINT,
    due_paused BIGINT,
    PRIMARY KEY (tx_id, idx),
    CONSTRAINT vault_states_order CHECK (consumed_seq > produced_seq)
);
CREATE INDEX vault_produced ON vault_states (produced_seq) WHERE produced_seq IS NOT NULL;
CREATE INDEX vault_consumed ON vault_states (consumed_seq)
    WHERE consumed_seq IS NOT NULL AND state_type IS NOT NULL;
-- With tx_id, an aggregate query reaches an application's table without reading the wide rows of
-- vault_states.
CREATE INDEX vault_unconsumed ON vault_states (state_type, produced_seq, idx, tx_id)
    WHERE status = 0;
-- The default order of a query without a type filter.
CREATE INDEX vault_unconsumed_order ON vault_states (produced_seq, idx) WHERE status = 0;
-- These indexes test status < 1, so that a query with that condition cannot use vault_unconsumed
-- instead.
CREATE INDEX vault_pool ON vault_states (pool_key, quantity)
    WHERE status < 1 AND pool_key IS NOT NULL;
CREATE INDEX vault_subpool ON vault_states (subpool_key, quantity)
    WHERE status < 1 AND subpool_key IS NOT NULL;
CREATE INDEX vault_due ON vault_states (due_flow, due_at)
    WHERE status < 1 AND due_flow IS NOT NULL;
CREATE INDEX vault_account_1 ON vault_states (account_1, status) WHERE account_1 IS NOT NULL;
CREATE INDEX vault_account_2 ON vault_states (account_2, status) WHERE account_2 IS NOT NULL;
CREATE INDEX vault_forged ON vault_states (tx_id) WHERE status > 1;

-- Soft locks. They change often, so a column in the wide, heavily indexed vault_states would cost
-- more.
CREATE TABLE vault_locks (
    tx_id {bytes} NOT NULL,
    idx BIGINT NOT NULL,
    flow_id {bytes} NOT NULL,
    seq BIGINT NOT NULL,
    locked_at BIGINT NOT NULL,
    PRIMARY KEY (tx_id, idx)
) {clustered};
CREATE INDEX vault_locks_flow ON vault_locks (flow_id);

-- Flows.

-- updated_at: the time of an unfinished flow's last step.
-- parties, timeline: see the module `timeline`.
-- A step that does not finish its flow should be a heap-only (HOT) update, which adds no index
-- entries. So no index may use a column that it changes, and each page has room for a second version
-- of its rows.
CREATE TABLE flows (
    flow_id {bytes} NOT NULL PRIMARY KEY,
    class {text} NOT NULL,
    arguments {text} NOT NULL,
    client_id {text},
    origin {text} NOT NULL,
    status {text} NOT NULL,
    checkpoint {bytes} NOT NULL,
    progress {text},
    outcome {text},
    started_at BIGINT NOT NULL,
    finished_at BIGINT,
    owner {text} NOT NULL,
    generation BIGINT NOT NULL,
    partition_id BIGINT NOT NULL,
    updated_at BIGINT NOT NULL,
    parties {text},
    timeline {text} NOT NULL
){postgres  WITH (fillfactor = 50)};
-- Each user has their own client ids.
CREATE UNIQUE INDEX flows_client_id ON flows (client_id, origin) WHERE client_id IS NOT NULL;
CREATE INDEX flows_unfinished ON flows (flow_id) WHERE finished_at IS NULL;
-- For the retention of finished flows. The condition is not IS NOT NULL, so that the queries by id
-- or client id cannot use this index.
CREATE INDEX flows_finished ON flows (finished_at) WHERE finished_at > 0;
-- For flow search. The conditions on started_at are always true. They let a query select one of
-- these indexes.
CREATE INDEX flows_started ON flows (started_at) WHERE started_at >= 0;
CREATE INDEX flows_unfinished_started ON flows (started_at)
    WHERE finished_at IS NULL AND started_at > -1;

-- The finished flows that have no row in flows, for operators. Nothing else depends on them. The
-- columns are as in flows, but long texts are truncated.
CREATE TABLE flow_history (
    flow_id {bytes} NOT NULL PRIMARY KEY,
    class {text} NOT NULL,
    arguments {text} NOT NULL,
    client_id {text},
    origin {text} NOT NULL,
    status {text} NOT NULL,
    progress {text},
    outcome {text},
    started_at BIGINT NOT NULL,
    finished_at BIGINT NOT NULL,
    owner {text} NOT NULL,
    generation BIGINT NOT NULL,
    parties {text},
    timeline {text} NOT NULL
);
CREATE INDEX flow_history_completed ON flow_history (started_at) WHERE status = 'COMPLETED';
CREATE INDEX flow_history_failed ON flow_history (started_at) WHERE status <> 'COMPLETED';

-- The work of each active instance, for charts. ends_at is by the instance's clock. See the module
-- `activity` for the other columns.
CREATE TABLE activity_samples (
    ends_at BIGINT NOT NULL,
    instance {text} NOT NULL,
    completed BIGINT NOT NULL,
    failed BIGINT NOT NULL,
    flow_micros BIGINT NOT NULL,
    notarised BIGINT NOT NULL,
    batches BIGINT NOT NULL,
    batch_micros BIGINT NOT NULL,
    commits BIGINT NOT NULL,
    commit_micros BIGINT NOT NULL,
    unfinished BIGINT NOT NULL,
    stuck BIGINT NOT NULL,
    hospitalised BIGINT NOT NULL,
    outbound BIGINT NOT NULL,
    notary_queued BIGINT NOT NULL,
    p95_micros BIGINT,
    round_trip_micros BIGINT,
    database_bytes BIGINT,
    lag_micros BIGINT,
    PRIMARY KEY (ends_at, instance)
) {clustered};

-- One row per flow step. seq: the number of the step's first journal entry.
-- entries: the step's entries, each prefixed with its length as 8 little-endian bytes.
CREATE TABLE journal (
    flow_id {bytes} NOT NULL,
    seq BIGINT NOT NULL,
    entries {bytes} NOT NULL,
    PRIMARY KEY (flow_id, seq)
) {uncompressed};

-- The recent flow changes of all instances, one row per database transaction.
-- number: the place of the row in the feed. entries: the number of changes in the row.
CREATE TABLE flow_changes (
    number BIGINT NOT NULL PRIMARY KEY,
    recorded_at BIGINT NOT NULL,
    entries BIGINT NOT NULL,
    changes {bytes} NOT NULL
) {uncompressed};

-- The tags of client ids whose flows were lost in a restore, each with a transaction that the flow
-- had made.
CREATE TABLE recovered_client_tags (
    tag {bytes} NOT NULL PRIMARY KEY,
    tx_id {bytes} NOT NULL
);

-- Message queues. Each peer has one stream for each partition, in each direction.

-- sequence: the message's number among those received on its stream.
-- epoch, sent_sequence: its place in the sender's stream.
CREATE TABLE inbox (
    peer {text} NOT NULL,
    partition_id BIGINT NOT NULL,
    sequence BIGINT NOT NULL,
    epoch {bytes} NOT NULL,
    sent_sequence BIGINT NOT NULL,
    envelope {bytes} NOT NULL,
    received_at BIGINT NOT NULL,
    PRIMARY KEY (peer, partition_id, sequence)
) {uncompressed};

-- The last message of each stream on which one has arrived.
-- last_number: its sequence in the inbox. epoch, sequence: its place in the sender's stream.
-- resumes: 1 if this database was restored from a backup, so the next message may skip sequence
--     numbers.
-- witness: the last signed position of the peer's database that came with a message.
-- by_non_owner: 1 if an instance that does not own the partition has stored the message.
-- run_connection, run_start: the messages from sequence run_start to this one were all stored from
--     the connection with this id.
CREATE TABLE inbound_streams (
    peer {text} NOT NULL,
    partition_id BIGINT NOT NULL,
    last_number BIGINT NOT NULL,
    epoch {bytes} NOT NULL,
    sequence BIGINT NOT NULL,
    resumes BIGINT NOT NULL,
    witness {bytes},
    by_non_owner BIGINT NOT NULL,
    stored_at BIGINT NOT NULL,
    run_connection {bytes},
    run_start BIGINT,
    PRIMARY KEY (peer, partition_id)
);
-- For the owner's poll. The owner's own consecutive updates stay heap-only and add no entries.
CREATE INDEX inbound_streams_non_owner ON inbound_streams (by_non_owner) WHERE by_non_owner = 1;

-- The last message of each earlier epoch of a stream, for detecting duplicates.
-- ended_at: when a message of another epoch followed it.
CREATE TABLE former_epochs (
    peer {text} NOT NULL,
    partition_id BIGINT NOT NULL,
    epoch {bytes} NOT NULL,
    sequence BIGINT NOT NULL,
    resumes BIGINT NOT NULL,
    ended_at BIGINT NOT NULL,
    PRIMARY KEY (peer, partition_id, epoch)
);

-- epoch: that of the stream when the message was queued. A restore gives the stream a new one.
CREATE TABLE outbox (
    peer {text} NOT NULL,
    partition_id BIGINT NOT NULL,
    sequence BIGINT NOT NULL,
    epoch {bytes} NOT NULL,
    enqueued_at BIGINT NOT NULL,
    envelope {bytes} NOT NULL,
    PRIMARY KEY (peer, partition_id, sequence)
) {uncompressed};

-- by_non_owner: 1 if an instance that does not own the partition has queued the last message.
CREATE TABLE outbound_streams (
    peer {text} NOT NULL,
    partition_id BIGINT NOT NULL,
    epoch {bytes} NOT NULL,
    last_sequence BIGINT NOT NULL,
    by_non_owner BIGINT NOT NULL,
    PRIMARY KEY (peer, partition_id)
);
CREATE INDEX outbound_streams_non_owner ON outbound_streams (by_non_owner) WHERE by_non_owner = 1;

-- The notary.

CREATE TABLE notary_states (
    tx_id {bytes} NOT NULL,
    idx BIGINT NOT NULL,
    consumed_by {bytes} NOT NULL,
    PRIMARY KEY (tx_id, idx)
) {clustered};

-- proven: 1 if a member returned the transaction with the notary's signature during a notary
--     recovery.
CREATE TABLE notary_transactions (
    tx_id {bytes} NOT NULL PRIMARY KEY,
    requester {text} NOT NULL,
    request_signature {bytes} NOT NULL,
    committed_at BIGINT NOT NULL,
    proven BIGINT
);

-- Transactions that spend a state for which notary_states names another consumer. A rival with a
-- proven row in notary_transactions is a double spend. A rival without a row was overridden.
CREATE TABLE notary_rivals (
    tx_id {bytes} NOT NULL,
    idx BIGINT NOT NULL,
    rival {bytes} NOT NULL,
    PRIMARY KEY (tx_id, idx, rival)
) {clustered};

-- The state of a notary cluster's worker. These three tables are empty in every other database.

-- version: the number of commits that have changed the replica. No row means version 0.
CREATE TABLE notary_replica (
    singleton BIGINT NOT NULL PRIMARY KEY CHECK (singleton = 1),
    version BIGINT NOT NULL,
    checkpoint {bytes}
);

-- What verifies the channel's next block. It is large and rarely changes, so it has its own row.
CREATE TABLE notary_log_configuration (
    singleton BIGINT NOT NULL PRIMARY KEY CHECK (singleton = 1),
    configuration {bytes} NOT NULL
);

-- A worker's spends in the order of the channel. Its notary_transactions and notary_states are empty.
-- page: starts at 1 and has no gaps. digest: covers this page and all earlier ones.
CREATE TABLE notary_history (
    page BIGINT NOT NULL PRIMARY KEY,
    digest {bytes} NOT NULL,
    spends {bytes} NOT NULL
);

-- Users, applications and settings.

-- RPC calls, each recorded before it runs. allowed: 0 if the user lacked the permission, else 1.
CREATE TABLE rpc_audit (
    recorded_at BIGINT NOT NULL,
    invocation_id {bytes} NOT NULL,
    username {text} NOT NULL,
    interface {text} NOT NULL,
    action {text} NOT NULL,
    parameters {text} NOT NULL,
    allowed BIGINT NOT NULL,
    PRIMARY KEY (recorded_at, invocation_id)
) {clustered};

-- The secret that authenticates login sessions, so that every instance accepts them.
CREATE TABLE login_key (secret {bytes} NOT NULL);
INSERT INTO login_key (secret) VALUES ({random16});

-- The login sessions that were ended before they expired.
CREATE TABLE revoked_logins (
    id {bytes} NOT NULL PRIMARY KEY,
    expires_at BIGINT NOT NULL
);

-- The clients from which users have logged in. `seen_at` is renewed at most once a day.
CREATE TABLE known_logins (
    username {text} NOT NULL,
    client {text} NOT NULL,
    password_tag {bytes} NOT NULL,
    seen_at BIGINT NOT NULL,
    PRIMARY KEY (username, client, password_tag)
);

-- The packages that the operator has installed. The setting `apps` lists them.
CREATE TABLE app_packages (
    hash {bytes} NOT NULL PRIMARY KEY,
    package {bytes} NOT NULL
);

-- Trusted contract modules that were fetched from peers, each as a package without its flow module.
CREATE TABLE contract_modules (
    code {bytes} NOT NULL PRIMARY KEY,
    package {bytes} NOT NULL
);

CREATE TABLE settings (
    name {text} NOT NULL PRIMARY KEY,
    value {text} NOT NULL
);
