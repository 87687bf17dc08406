-- Partitions, a lease for each instance, and the write turn.

-- Each instance has a lease row. A standby's row is released, and it has generation 0 until the
-- instance first becomes active. SQLite cannot change a primary key, so the table is rebuilt.
-- wait_interval: the lease lapses after this time without a renewal. 0 in a released row means
--     that the instance has left or that its lease was revoked.
-- shared: 1 if other shared leases may be active at the same time.
-- profile: the instance's description of itself, which storage does not interpret.
-- drained, preferred: 1 if an operator has set the flag.
-- present_since: since when one process has renewed the row without a lapse.
ALTER TABLE leases RENAME TO replaced_leases;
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
INSERT INTO leases
SELECT resource, generation, machine, base_directory, process_id, process_started, host,
    acquired_at, renewed_at, renewals, released, term, 0, 0, '', 0, 0, acquired_at
FROM replaced_leases;
DROP TABLE replaced_leases;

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

-- The one row that every write transaction and every lease acquisition locks first.
-- number, term: the last turn, and the lease term that took it.
-- The other columns hold the last turn that changed each topic.
CREATE TABLE write_turn (
    singleton BIGINT NOT NULL PRIMARY KEY,
    number BIGINT NOT NULL,
    term {bytes},
    inbox BIGINT NOT NULL,
    outbox BIGINT NOT NULL,
    vault BIGINT NOT NULL,
    flow_changes BIGINT NOT NULL,
    requests BIGINT NOT NULL,
    settings BIGINT NOT NULL
);
-- Turns continue above the batch numbers that earlier releases counted for each term.
INSERT INTO write_turn (singleton, number, inbox, outbox, vault, flow_changes, requests, settings)
SELECT 1, COALESCE(MAX(last_batch), 0), 0, 0, 0, 0, 0, 0 FROM lease_history;

-- NULL for a flow that an earlier release started.
ALTER TABLE flows ADD COLUMN partition_id BIGINT;
-- A bit mask of the partitions that have yet to consume the message. NULL in older rows.
ALTER TABLE inbox ADD COLUMN partitions BIGINT;
-- The last turn that added a message from or for the peer.
ALTER TABLE inbound_peers ADD COLUMN turn BIGINT NOT NULL DEFAULT 0;
ALTER TABLE outbox_peers ADD COLUMN turn BIGINT NOT NULL DEFAULT 0;

-- The recent flow changes of all instances, one row per database transaction.
-- number: the number of the row's last change. The first number is the current time, so that a
-- cursor from another database is not mistaken for one of this database.
CREATE TABLE flow_changes (
    number BIGINT NOT NULL PRIMARY KEY,
    recorded_at BIGINT NOT NULL,
    changes {bytes} NOT NULL
) {uncompressed};
INSERT INTO counters (name, value) VALUES ('flow_changes', {now});

-- Requests to the owners of partitions, and their responses. Sets of partitions are bit masks.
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
