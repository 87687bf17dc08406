package main

import (
	"errors"
	"log"
	"time"

	"go.etcd.io/etcd/raft"
	"go.etcd.io/etcd/raft/raftpb"
)

// submission is a message to order, with the configuration sequence at which it was validated. The
// leader channel receives the current leader's ID. If that is this orderer's ID, the message was
// passed to order.
type submission struct {
	envelope  []byte
	configSeq uint64
	leader    chan uint64
}

func (c *chain) isLeader() bool { return c.leader == c.id }

// canOrder reports whether the leader can accept messages now.
func (c *chain) canOrder() bool {
	return c.serving && !c.configInFlight && !c.confChangeInFlight &&
		c.proposed.Number-c.journal.tip().Header.Number < uint64(c.config.options.MaxInflightBlocks)
}

// order adds a message to the pending batch. A configuration transaction gets its own block.
func (c *chain) order(message submission) {
	header, _, err := openEnvelope(message.envelope)
	if err != nil {
		log.Printf("Discarding a malformed message: %v", err)
		return
	}
	if header.Type == typeConfig {
		if message.configSeq < c.config.sequence {
			log.Printf("Discarding a configuration validated at stale sequence %d", message.configSeq)
			return
		}
		c.cut()
		c.configInFlight = c.propose([][]byte{message.envelope})
		return
	}
	if c.pending = append(c.pending, message.envelope); len(c.pending) >= int(c.config.batch.MaxMessageCount) {
		c.cut()
	} else if c.timeout == nil {
		c.timeout = time.After(c.config.batchTimeout)
	}
}

// cut proposes the pending batch as a block.
func (c *chain) cut() {
	if len(c.pending) > 0 {
		c.propose(c.pending)
	}
	c.pending, c.timeout = nil, nil
}

func (c *chain) propose(envelopes [][]byte) bool {
	block := newBlock(c.proposed, envelopes)
	if err := c.node.Propose(encode(block)); err != nil {
		log.Printf("Failed to propose block [%d]: %v", block.Header.Number, err)
		return false
	}
	log.Printf("Created block [%d]", block.Header.Number)
	c.proposed = block.Header
	return true
}

// submit orders a message locally or forwards it to the leader.
func (c *chain) submit(envelope []byte, configSeq uint64) error {
	message := submission{envelope, configSeq, make(chan uint64, 1)}
	select {
	case c.submissions <- message:
	case <-time.After(rpcTimeout):
		return errors.New("timed out waiting for the leader to accept the message")
	}
	switch leader := <-message.leader; leader {
	case raft.None:
		return errors.New("no Raft leader")
	case c.id:
		return nil
	default:
		return c.cluster.forward(leader, &SubmitRequest{Channel: c.name, LastValidationSeq: configSeq, Envelope: envelope})
	}
}

// receive handles a request from another consenter.
func (c *chain) receive(request *StepRequest) error {
	if request.Submit != nil {
		return c.submit(request.Submit.Envelope, request.Submit.LastValidationSeq)
	}
	var message raftpb.Message
	if request.Consensus == nil {
		return errors.New("message is neither a Submit nor a Consensus request")
	}
	if err := message.Unmarshal(request.Consensus.Payload); err != nil {
		return err
	}
	c.messages <- message
	return nil
}
