package main

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/raft"
	"go.etcd.io/etcd/raft/raftpb"
)

// stableTicks is the number of ticks for which the count of active consenters must be unchanged
// before the leader publishes them.
const stableTicks = 3

// chain runs etcd/raft for one channel and applies committed entries as Fabric does. All fields
// from node onwards are owned by the run goroutine.
type chain struct {
	name        string
	id          uint64
	signer      *identity
	journal     *journal
	cluster     *cluster
	leader      uint64 // atomic
	messages    chan raftpb.Message
	unreachable chan uint64
	submissions chan submission

	node       *raft.RawNode
	members    raftpb.ConfState
	removed    bool
	config     *channelConfig
	lastConfig uint64
	consenters *BlockMetadata
	// appliedBytes is the size of the entries applied since the last snapshot.
	appliedBytes uint32

	// Leader state. No message is ordered while configInFlight or confChangeInFlight is set.
	serving            bool         // all entries of earlier terms are applied, so the tip is known
	proposed           *BlockHeader // the last proposed block
	configInFlight     bool         // the last proposed block is an unapplied configuration block
	confChangeInFlight bool         // a Raft membership change is proposed but not applied
	pending            [][]byte     // the batch for the next block
	timeout            <-chan time.Time

	active          []uint64
	stable          int
	pendingMetadata map[uint64][]byte
}

// openChain starts or resumes the channel stored in the journal. If joinBlock is not nil, the
// orderer joins the channel: as an initial consenter with the genesis block, or as an added
// consenter with a later block.
func openChain(name string, joinBlock *Block, journal *journal, signer *identity, local localTLS) (*chain, error) {
	c := &chain{
		name:            name,
		signer:          signer,
		journal:         journal,
		messages:        make(chan raftpb.Message, 1000),
		unreachable:     make(chan uint64, 1000),
		submissions:     make(chan submission),
		pendingMetadata: map[uint64][]byte{},
	}
	c.cluster = &cluster{chain: c, local: local, peers: map[uint64]*peer{}}
	for number := uint64(0); number < journal.height(); number++ {
		must(c.loadState(journal.at(number)))
	}
	if joinBlock != nil {
		if err := c.loadState(joinBlock); err != nil {
			return nil, err
		}
	}
	for i, consenter := range c.config.consenters {
		if keyOf(consenter.ClientTLSCert) == keyOf(local.certificate.Certificate[0]) {
			c.id = c.consenters.ConsenterIDs[i]
		}
	}
	if c.id == 0 {
		return nil, errors.New("this orderer is not a consenter of the channel")
	}
	c.connect()
	if joinBlock != nil && joinBlock.Header.Number == 0 {
		journal.write(recordBlock, encode(joinBlock))
	} else if joinBlock != nil {
		c.pull(joinBlock.Header.Number)
	}
	return c, c.start()
}

// start configures Raft as Fabric's orderer does and starts the run goroutine.
func (c *chain) start() error {
	options := c.config.options
	node, err := raft.NewRawNode(&raft.Config{
		ID:                        c.id,
		ElectionTick:              int(options.ElectionTick),
		HeartbeatTick:             int(options.HeartbeatTick),
		MaxSizePerMsg:             uint64(c.config.batch.PreferredMaxBytes),
		MaxInflightMsgs:           int(options.MaxInflightBlocks),
		Storage:                   c.journal,
		PreVote:                   true,
		CheckQuorum:               true,
		DisableProposalForwarding: true,
	})
	if err != nil {
		return err
	}
	c.node = node
	last, err := c.journal.LastIndex()
	must(err)
	isNew := last == 0 && c.journal.height() == 1
	if isNew {
		var peers []raft.Peer
		for _, id := range c.consenters.ConsenterIDs {
			peers = append(peers, raft.Peer{ID: id})
		}
		if err := node.Bootstrap(peers); err != nil {
			return err
		}
	}
	go c.run(isNew && c.id == firstCandidate(c.name, len(c.config.consenters)))
	return nil
}

// firstCandidate returns the ID of the consenter that campaigns first in a new channel.
func firstCandidate(channel string, count int) uint64 {
	hash := sha256.Sum256([]byte(channel))
	number, _ := binary.Uvarint(hash[24:])
	return number%uint64(count) + 1
}

func (c *chain) run(campaigning bool) {
	if snapshot, _ := c.journal.Snapshot(); !raft.IsEmptySnap(snapshot) {
		c.catchUp(snapshot)
	}
	ticker := time.NewTicker(c.config.tick)
	defer ticker.Stop()
	for tick := 0; !c.removed; {
		c.processReady()
		submissions := c.submissions
		if c.isLeader() && !c.canOrder() {
			submissions = nil
		}
		select {
		case <-ticker.C:
			tick++
			c.node.Tick()
			c.trackActive()
			campaigning = campaigning && c.leader == raft.None
			if campaigning && tick%2 == 0 {
				must(c.node.Campaign())
			}
		case message := <-c.messages:
			if err := c.node.Step(message); err != nil {
				log.Printf("Rejected %s from node %d: %v", message.Type, message.From, err)
			}
		case id := <-c.unreachable:
			c.node.ReportUnreachable(id)
		case message := <-submissions:
			if c.isLeader() {
				c.order(message)
			}
			message.leader <- c.leader
		case <-c.timeout:
			c.cut()
		}
	}
	log.Printf("Raft node stopped channel=%s", c.name)
}

// processReady handles Raft's Ready values until none is left.
func (c *chain) processReady() {
	for c.node.HasReady() {
		ready := c.node.Ready()
		c.journal.save(ready)
		if ready.SoftState != nil && ready.SoftState.Lead != c.leader {
			log.Printf("Raft leader changed: %d -> %d channel=%s", c.leader, ready.SoftState.Lead, c.name)
			atomic.StoreUint64(&c.leader, ready.SoftState.Lead)
			// The pending batch is dropped, as in Fabric's orderer.
			c.serving, c.configInFlight, c.confChangeInFlight, c.pending, c.timeout = false, false, false, nil, nil
		}
		for i := range ready.Messages {
			c.send(&ready.Messages[i])
		}
		if !raft.IsEmptySnap(ready.Snapshot) {
			c.catchUp(ready.Snapshot)
		}
		for i := range ready.CommittedEntries {
			c.apply(&ready.CommittedEntries[i])
		}
		c.node.Advance(ready)
		// The leader proposes membership changes until Raft's voters match the channel
		// configuration.
		if change := c.nextConfChange(); change != nil && c.serving && !c.confChangeInFlight {
			c.confChangeInFlight = c.node.ProposeConfChange(*change) == nil
		}
	}
}

func (c *chain) send(message *raftpb.Message) {
	if message.Type == raftpb.MsgSnap {
		// A consenter added after the snapshot would reject a ConfState that does not include it.
		message.Snapshot.Metadata.ConfState = c.members
	}
	if !c.cluster.sendConsensus(message.To, marshal(message), c.pendingMetadata[message.To]) {
		c.node.ReportUnreachable(message.To)
		if message.Type == raftpb.MsgSnap {
			c.node.ReportSnapshot(message.To, raft.SnapshotFailure)
		}
		return
	}
	delete(c.pendingMetadata, message.To)
	if message.Type == raftpb.MsgSnap {
		c.node.ReportSnapshot(message.To, raft.SnapshotFinish)
	}
}

// trackActive publishes the leader's list of active consenters. The other consenters use it to
// check that a configuration update preserves the quorum.
func (c *chain) trackActive() {
	if !c.isLeader() {
		return
	}
	active := []uint64{c.id}
	for id, progress := range c.node.Status().Progress {
		if id != c.id && progress.RecentActive {
			active = append(active, id)
		}
	}
	if len(active) != len(c.active) {
		c.stable = 0
	} else if c.stable++; c.stable > stableTicks {
		c.stable = 0
		for _, id := range c.members.Voters {
			c.pendingMetadata[id] = encode(&ClusterMetadata{ActiveNodes: active})
		}
	}
	c.active = active
}

func (c *chain) apply(entry *raftpb.Entry) {
	if entry.Type == raftpb.EntryConfChange {
		var change raftpb.ConfChange
		must(change.Unmarshal(entry.Data))
		c.members = *c.node.ApplyConfChange(change)
		c.confChangeInFlight = false
		log.Printf("Applied %s of node %d, current nodes in channel: %v", change.Type, change.NodeID, c.members.Voters)
		c.connect()
		c.removed = c.removed || change.Type == raftpb.ConfChangeRemoveNode && change.NodeID == c.id
	} else if len(entry.Data) > 0 {
		c.write(entry)
	}
	if c.isLeader() && !c.serving && entry.Term == c.node.BasicStatus().Term {
		c.serving, c.proposed = true, c.journal.tip().Header
	}
}

// write appends a committed block to the ledger.
func (c *chain) write(entry *raftpb.Entry) {
	block, err := decodeBlock(entry.Data)
	must(err)
	tip := c.journal.tip().Header
	if block.Header.Number <= tip.Number {
		return // Raft replays committed entries after a restart.
	}
	must(block.verifyChain(tip))
	before := c.config.version
	must(c.applyConfig(block))
	// As in Fabric, a block that changes the consenters or their options repeats the Raft index of
	// the previous block.
	if c.config.version == before {
		c.consenters.RaftIndex = entry.Index
	}
	block.writeMetadata(c.lastConfig, c.consenters, c.signer)
	c.journal.write(recordBlock, encode(block))
	log.Printf("Writing block [%d] (Raft index: %d) to ledger", block.Header.Number, entry.Index)
	if c.lastConfig == block.Header.Number {
		c.configInFlight = false
		c.connect()
	}
	if c.appliedBytes += uint32(len(entry.Data)); c.appliedBytes >= c.config.options.SnapshotIntervalSize {
		c.appliedBytes = 0
		at := raftpb.SnapshotMetadata{Index: entry.Index, Term: entry.Term, ConfState: c.members}
		c.journal.write(recordCreated, marshal(&raftpb.Snapshot{Data: entry.Data, Metadata: at}))
		log.Printf("Took a snapshot at block [%d]", block.Header.Number)
	}
}

// catchUp pulls the blocks whose entries a snapshot has replaced. The snapshot contains the last of
// these blocks as proposed, without metadata.
func (c *chain) catchUp(snapshot raftpb.Snapshot) {
	c.members = snapshot.Metadata.ConfState
	block, err := decodeBlock(snapshot.Data)
	must(err)
	number := block.Header.Number
	if height := c.journal.height(); height <= number {
		log.Printf("Catching up with snapshot taken at block [%d], starting from block [%d]", number, height)
		c.pull(number)
	}
	if !bytes.Equal(c.journal.at(number).Header.hash(), block.Header.hash()) {
		panic(fmt.Sprintf("block %d differs from the block in the snapshot", number))
	}
	c.connect()
}

// pull copies blocks up to and including last from the other consenters. It blocks the chain until
// it is done.
func (c *chain) pull(last uint64) {
	for c.journal.height() <= last {
		c.cluster.pull(c.journal.height(), last, func(encoded []byte) error {
			block, err := decodeBlock(encoded)
			if err != nil {
				return err
			}
			if block.Header.Number > 0 {
				if err := block.verifyChain(c.journal.tip().Header); err != nil {
					return err
				}
			}
			c.journal.write(recordBlock, encoded)
			log.Printf("Pulled block [%d]", block.Header.Number)
			return c.loadState(block)
		})
	}
}
