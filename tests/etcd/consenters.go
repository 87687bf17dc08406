package main

import "go.etcd.io/etcd/raft/raftpb"

// applyConfig applies the block's configuration, if it has one. Existing consenters keep their IDs,
// and a new consenter gets the next ID. Adding one consenter while removing another is a
// certificate rotation, so the ID is reused.
func (c *chain) applyConfig(block *Block) error {
	config, err := configIn(block)
	if config == nil || err != nil {
		return err
	}
	ids := map[string]uint64{}
	for i, consenter := range c.config.consenters {
		ids[string(consenter.ClientTLSCert)] = c.consenters.ConsenterIDs[i]
	}
	newIDs := make([]uint64, len(config.consenters))
	added := -1
	for i, consenter := range config.consenters {
		certificate := string(consenter.ClientTLSCert)
		if newIDs[i] = ids[certificate]; newIDs[i] == 0 {
			added = i
		}
		delete(ids, certificate)
	}
	if added >= 0 {
		newIDs[added] = c.consenters.NextConsenterID
		for _, id := range ids {
			newIDs[added] = id
		}
		if len(ids) == 0 {
			c.consenters.NextConsenterID++
		}
	}
	c.consenters.ConsenterIDs = newIDs
	c.config, c.lastConfig = config, block.Header.Number
	return nil
}

// loadState restores the configuration and Raft metadata from a block that already has its
// metadata.
func (c *chain) loadState(block *Block) error {
	config, err := configIn(block)
	if err != nil {
		return err
	}
	if config != nil {
		c.config = config
	}
	c.lastConfig, c.consenters = block.readMetadata()
	if len(c.consenters.ConsenterIDs) == 0 {
		for range c.config.consenters {
			c.consenters.NextConsenterID++
			c.consenters.ConsenterIDs = append(c.consenters.ConsenterIDs, c.consenters.NextConsenterID)
		}
		c.consenters.NextConsenterID++
	}
	return nil
}

// nextConfChange returns the next change needed for Raft's voters to match the channel
// configuration, or nil if they match.
func (c *chain) nextConfChange() *raftpb.ConfChange {
	if id := missing(c.consenters.ConsenterIDs, c.members.Voters); id != 0 {
		return &raftpb.ConfChange{Type: raftpb.ConfChangeAddNode, NodeID: id}
	}
	if id := missing(c.members.Voters, c.consenters.ConsenterIDs); id != 0 {
		return &raftpb.ConfChange{Type: raftpb.ConfChangeRemoveNode, NodeID: id}
	}
	return nil
}

// missing returns the first of ids that is not in others, or 0.
func missing(ids, others []uint64) uint64 {
	for _, id := range ids {
		if !contains(others, id) {
			return id
		}
	}
	return 0
}

func contains(ids []uint64, target uint64) bool {
	for _, id := range ids {
		if id == target {
			return true
		}
	}
	return false
}

// connect updates the cluster's connections to match the current consenter set.
func (c *chain) connect() {
	remotes := map[uint64]*Consenter{}
	for i, consenter := range c.config.consenters {
		if id := c.consenters.ConsenterIDs[i]; id != c.id {
			remotes[id] = consenter
		}
	}
	c.cluster.connect(remotes, c.members.Voters)
}
