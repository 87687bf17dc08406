package main

import (
	"bufio"
	"encoding/binary"
	"io"
	"os"
	"sync"

	"go.etcd.io/etcd/raft"
	"go.etcd.io/etcd/raft/raftpb"
)

// catchUpEntries is the number of entries retained when the log is compacted, as in Fabric.
const catchUpEntries = 4

// Journal record types.
const (
	recordState    = 's' // a raftpb.HardState
	recordEntry    = 'e' // a raftpb.Entry
	recordReceived = 'r' // a raftpb.Snapshot received from the leader
	recordCreated  = 'm' // a raftpb.Snapshot created locally to compact the log
	recordBlock    = 'b' // a Block
)

// journal stores the state that must survive kill -9 in one append-only file, which is replayed
// into memory at startup.
//
// It embeds etcd's MemoryStorage, so Raft uses the same storage implementation as in Fabric. Writes
// are not synced, because the tests kill processes but never the host.
type journal struct {
	*raft.MemoryStorage
	ledger
	file *os.File
}

func openJournal(path string) *journal {
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	must(err)
	j := &journal{raft.NewMemoryStorage(), ledger{appended: make(chan struct{})}, file}
	reader, end := bufio.NewReader(file), int64(0)
	for {
		head := make([]byte, 5)
		if _, err := io.ReadFull(reader, head); err != nil {
			break
		}
		record := make([]byte, binary.BigEndian.Uint32(head[1:]))
		if _, err := io.ReadFull(reader, record); err != nil {
			break
		}
		j.apply(head[0], record)
		end += int64(len(head) + len(record))
	}
	// Discard a record that was partially written when the process was killed. It was never
	// acknowledged.
	must(file.Truncate(end))
	_, err = file.Seek(end, io.SeekStart)
	must(err)
	return j
}

func (j *journal) write(kind byte, record []byte) {
	head := binary.BigEndian.AppendUint32([]byte{kind}, uint32(len(record)))
	_, err := j.file.Write(append(head, record...))
	must(err)
	j.apply(kind, record)
}

func (j *journal) apply(kind byte, record []byte) {
	switch kind {
	case recordState:
		var state raftpb.HardState
		must(state.Unmarshal(record))
		must(j.SetHardState(state))
	case recordEntry:
		var entry raftpb.Entry
		must(entry.Unmarshal(record))
		must(j.Append([]raftpb.Entry{entry}))
	case recordReceived:
		var snapshot raftpb.Snapshot
		must(snapshot.Unmarshal(record))
		must(j.ApplySnapshot(snapshot))
	case recordCreated:
		var snapshot raftpb.Snapshot
		must(snapshot.Unmarshal(record))
		at := snapshot.Metadata
		_, err := j.CreateSnapshot(at.Index, &at.ConfState, snapshot.Data)
		must(err)
		first, err := j.FirstIndex()
		must(err)
		if at.Index >= first+catchUpEntries {
			must(j.Compact(at.Index - catchUpEntries))
		}
	case recordBlock:
		j.ledger.append(record)
	}
}

// save persists the snapshot, entries and hard state. Call it before processing the rest of ready.
func (j *journal) save(ready raft.Ready) {
	if !raft.IsEmptySnap(ready.Snapshot) {
		j.write(recordReceived, marshal(&ready.Snapshot))
	}
	for i := range ready.Entries {
		j.write(recordEntry, marshal(&ready.Entries[i]))
	}
	if !raft.IsEmptyHardState(ready.HardState) {
		j.write(recordState, marshal(&ready.HardState))
	}
}

func marshal(record interface{ Marshal() ([]byte, error) }) []byte {
	encoded, err := record.Marshal()
	must(err)
	return encoded
}

// ledger holds the blocks in memory. It is safe for concurrent use.
type ledger struct {
	lock     sync.Mutex
	blocks   [][]byte
	appended chan struct{}
}

func (l *ledger) append(block []byte) {
	l.lock.Lock()
	defer l.lock.Unlock()
	l.blocks = append(l.blocks, block)
	close(l.appended)
	l.appended = make(chan struct{})
}

func (l *ledger) height() uint64 {
	l.lock.Lock()
	defer l.lock.Unlock()
	return uint64(len(l.blocks))
}

// block returns the encoded block. If the block does not exist yet, it returns nil and a channel
// that is closed on the next append.
func (l *ledger) block(number uint64) ([]byte, <-chan struct{}) {
	l.lock.Lock()
	defer l.lock.Unlock()
	if number < uint64(len(l.blocks)) {
		return l.blocks[number], nil
	}
	return nil, l.appended
}

// at returns a decoded block. It panics if the block does not exist.
func (l *ledger) at(number uint64) *Block {
	encoded, _ := l.block(number)
	block, err := decodeBlock(encoded)
	must(err)
	return block
}

// tip returns the newest block.
func (l *ledger) tip() *Block { return l.at(l.height() - 1) }
