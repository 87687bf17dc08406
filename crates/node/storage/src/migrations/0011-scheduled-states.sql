-- Scheduled states. Older releases leave both columns NULL, and a later backfill sets them.
-- due_at: when the state starts its flow. It is kept afterwards, so that a backfill does not
--     schedule the state again.
-- due_flow: the name of that flow, or NULL if it has started or this node is not a participant.
ALTER TABLE vault_states ADD COLUMN due_at BIGINT;
ALTER TABLE vault_states ADD COLUMN due_flow {text};
CREATE INDEX vault_due ON vault_states (due_flow, due_at)
    WHERE status < 1 AND due_flow IS NOT NULL;
