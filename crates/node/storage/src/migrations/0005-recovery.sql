-- Rollback detection and disaster recovery.

-- The secret from which the tags of client ids are derived. It is created here, so that every
-- backup contains it.
CREATE TABLE client_tag_key (secret {bytes} NOT NULL);
INSERT INTO client_tag_key (secret) VALUES ({random16});
-- The tags of client ids whose flows were lost in a restore, each with a transaction that the flow
-- had sent to a peer.
CREATE TABLE recovered_client_tags (
    tag {bytes} NOT NULL PRIMARY KEY,
    tx_id {bytes} NOT NULL
);

-- One row for each peer from which a message has arrived: its highest inbox sequence number in any
-- epoch, and the last witness (the signed position of the peer's database) that it sent.
CREATE TABLE inbound_peers (
    peer {text} NOT NULL PRIMARY KEY,
    last_number BIGINT NOT NULL,
    witness {bytes}
);
INSERT INTO inbound_peers (peer, last_number)
SELECT peer, MAX(base + sequence) FROM inbound_marks GROUP BY peer;

-- Distribution records: the transactions that were exchanged with each peer.
-- seq: orders a peer's records. sent: 1 if this node sent the transaction, 0 if it received it.
-- visibility: which outputs the peer's vault keeps, coded as in transactions.
CREATE TABLE distributions (
    tx_id {bytes} NOT NULL,
    peer {text} NOT NULL,
    seq BIGINT NOT NULL,
    sent BIGINT NOT NULL,
    visibility BIGINT NOT NULL,
    client_tag {bytes},
    PRIMARY KEY (tx_id, peer)
) {clustered};
CREATE INDEX distributions_peer ON distributions (peer, seq, tx_id);

-- The one row that describes the database as a whole.
-- incarnation: changes whenever a restore is recorded.
-- valid_from: lease terms that started earlier are no evidence of a rollback.
-- newest_evidence: the start of the newest term that has proved a rollback.
-- quarantine: why no instance may use the database, or NULL.
-- timeline, synchronous: how a notary last saw the PostgreSQL server replicate.
CREATE TABLE database_state (
    singleton BIGINT NOT NULL PRIMARY KEY,
    database_id {bytes} NOT NULL,
    incarnation BIGINT NOT NULL,
    valid_from BIGINT NOT NULL,
    newest_evidence BIGINT NOT NULL,
    quarantine {text},
    timeline BIGINT,
    synchronous BIGINT NOT NULL
);
INSERT INTO database_state
    (singleton, database_id, incarnation, valid_from, newest_evidence, synchronous)
    VALUES (1, {random16}, 0, 0, 0, 0);
-- term: a random id of one acquisition of the lease. A rollback can repeat a generation.
-- started_at: like acquired_at, but it increases even if the clock goes back.
-- Each term now counts its batches in lease_history, which outlives the lease's row.
ALTER TABLE leases ADD COLUMN term {bytes};
ALTER TABLE leases DROP COLUMN last_batch;
ALTER TABLE lease_history ADD COLUMN term {bytes};
ALTER TABLE lease_history ADD COLUMN started_at BIGINT;
CREATE UNIQUE INDEX lease_history_term ON lease_history (term);

-- 1 if a member returned the transaction with the notary's signature during a notary recovery.
ALTER TABLE notary_transactions ADD COLUMN proven BIGINT;
-- Transactions that spend a state for which notary_states names another consumer. A rival with a
-- proven row in notary_transactions is a double spend. A rival without a row was overridden.
CREATE TABLE notary_rivals (
    tx_id {bytes} NOT NULL,
    idx BIGINT NOT NULL,
    rival {bytes} NOT NULL,
    PRIMARY KEY (tx_id, idx, rival)
) {clustered};
-- The setting "notary" binds the spent states to a notary's key. Earlier releases wrote it only to
-- the database that workers share. A worker's own database names the service too, but has no
-- spent states, and must not be bound.
INSERT INTO settings (name, value)
SELECT 'notary', s.value FROM settings s
WHERE NOT EXISTS (SELECT 1 FROM settings n WHERE n.name = 'notary')
  AND (s.name = 'notaryService' AND EXISTS (SELECT 1 FROM notary_transactions)
    OR s.name = 'identity' AND NOT EXISTS (SELECT 1 FROM settings n WHERE n.name = 'notaryService'));
