-- Tables and indexes for a large ledger.

-- Storage size.

-- Retention of finished flows.
-- The condition is not IS NOT NULL, so that the queries by id or client id cannot use this index.
CREATE INDEX flows_finished ON flows (finished_at) WHERE finished_at > 0;

-- Vault queries.
-- With tx_id, an aggregate query reaches an application's table without reading the wide rows of
-- vault_states.
DROP INDEX vault_unconsumed;
CREATE INDEX vault_unconsumed ON vault_states (state_type, produced_seq, idx, tx_id)
    WHERE status = 0;
-- The default order of a query without a type filter.
CREATE INDEX vault_unconsumed_order ON vault_states (produced_seq, idx) WHERE status = 0;

-- Coin selection.
-- The keys and the amount of a state whose application schema has a selection index. The indexes
-- test status < 1, so that a query with that condition cannot use vault_unconsumed instead.
ALTER TABLE vault_states ADD COLUMN pool_key BIGINT;
ALTER TABLE vault_states ADD COLUMN subpool_key BIGINT;
ALTER TABLE vault_states ADD COLUMN quantity BIGINT;
CREATE INDEX vault_pool ON vault_states (pool_key, quantity)
    WHERE status < 1 AND pool_key IS NOT NULL;
CREATE INDEX vault_subpool ON vault_states (subpool_key, quantity)
    WHERE status < 1 AND subpool_key IS NOT NULL;

-- Backchain transfers.
-- status: 0 sending, 1 receiving, 2 finished. staged_bytes: what counts against the peer's limit.
CREATE TABLE backchain_transfers (
    transfer_id {bytes} NOT NULL PRIMARY KEY,
    flow_id {bytes} NOT NULL,
    peer {text} NOT NULL,
    status BIGINT NOT NULL,
    staged_bytes BIGINT NOT NULL,
    started_at BIGINT NOT NULL
);
CREATE INDEX backchain_transfers_peer ON backchain_transfers (peer);
-- The keys and values of each transfer, which only its flow interprets.
CREATE TABLE backchain_staging (
    transfer_id {bytes} NOT NULL,
    name {bytes} NOT NULL,
    content {bytes} NOT NULL,
    PRIMARY KEY (transfer_id, name)
) {uncompressed};

-- Archiving.
-- The files into which history was pruned. checksum: the file's SHA-256 hash.
CREATE TABLE archives (
    id BIGINT NOT NULL PRIMARY KEY,
    checksum {bytes} NOT NULL UNIQUE,
    created_at BIGINT NOT NULL,
    file {text} NOT NULL
);
-- The tombstones of pruned transactions. archive: an id in archives.
-- visibility: which outputs the vault had kept, coded as in transactions.
-- evidence: what a recovering notary needs to record the inputs as spent, or NULL.
CREATE TABLE archived_transactions (
    tx_id {bytes} NOT NULL PRIMARY KEY,
    archive BIGINT NOT NULL,
    visibility BIGINT NOT NULL,
    evidence {bytes}
);

-- Takeover.

-- Queues.
