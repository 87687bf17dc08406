-- The tables of the network services. They never share a schema with a node's tables.

-- One row, with the signed map and CRLs. Every write transaction locks it first.
CREATE TABLE network_state (
    hash {bytes},
    content {bytes}
);
INSERT INTO network_state (hash, content) VALUES (NULL, NULL);

-- Certificate requests. An approved or revoked request is the permanent record of a certificate.
CREATE TABLE network_requests (
    id {text} NOT NULL PRIMARY KEY,
    name {text} NOT NULL,
    role BIGINT NOT NULL,
    public_key {bytes} NOT NULL,
    email {text},
    client {text} NOT NULL,
    status {text} NOT NULL,
    changed_at BIGINT NOT NULL,
    reason {text},
    path {bytes}
);
CREATE INDEX network_requests_name ON network_requests (name);
CREATE INDEX network_requests_key ON network_requests (public_key);
CREATE INDEX network_requests_status ON network_requests (status, client);

-- The newest node info of each member.
CREATE TABLE network_nodes (
    name {text} NOT NULL PRIMARY KEY,
    hash {bytes} NOT NULL UNIQUE,
    published_at BIGINT NOT NULL,
    expires_at BIGINT NOT NULL,
    accepted_parameters {bytes},
    signed {bytes} NOT NULL
);

-- All network parameters that were ever in effect or proposed.
CREATE TABLE network_parameter_history (
    hash {bytes} NOT NULL PRIMARY KEY,
    signed {bytes} NOT NULL
);

-- The recently signed maps. A signed map that is missing here proves a rollback.
CREATE TABLE network_map_history (
    serial BIGINT NOT NULL PRIMARY KEY,
    hash {bytes} NOT NULL
);

-- The indexes and pages of the final histories of retired notaries.
CREATE TABLE network_notary_histories (
    hash {bytes} NOT NULL PRIMARY KEY,
    content {bytes} NOT NULL
);
