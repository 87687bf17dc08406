-- The state of a notary cluster's worker. The tables are empty in every other database.

-- version: the number of commits that have changed the replica. No row means version 0.
CREATE TABLE notary_replica (
    singleton BIGINT NOT NULL PRIMARY KEY,
    version BIGINT NOT NULL,
    checkpoint {bytes}
);
-- What verifies the channel's next block. It is large and rarely changes, so it has its own row.
CREATE TABLE notary_log_configuration (
    singleton BIGINT NOT NULL PRIMARY KEY,
    configuration {bytes} NOT NULL
);
-- The rows of notary_transactions and notary_states, in the order in which they were added.
-- page: starts at 1 and has no gaps. digest: covers this page and all earlier ones.
CREATE TABLE notary_history (
    page BIGINT NOT NULL PRIMARY KEY,
    digest {bytes} NOT NULL,
    spends {bytes} NOT NULL
);
