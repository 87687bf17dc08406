package main

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log"
	"net"
	"strconv"
	"sync"
	"time"

	"github.com/golang/protobuf/proto"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
)

// Fabric's defaults for these settings.
const (
	rpcTimeout     = 7 * time.Second
	pullTimeout    = 5 * time.Second
	sendBufferSize = 100
	maxMessageSize = 100 * 1024 * 1024
)

// localTLS holds the orderer's certificate, used as both client and server, and its trusted root
// CAs.
type localTLS struct {
	certificate tls.Certificate
	roots       *x509.CertPool
}

// keyOf returns the public key of a PEM or DER certificate, or "" if it cannot be parsed.
// Consenters identify each other by this key.
func keyOf(encoded []byte) string {
	if block, _ := pem.Decode(encoded); block != nil {
		encoded = block.Bytes
	}
	certificate, err := x509.ParseCertificate(encoded)
	if err != nil {
		return ""
	}
	return string(certificate.RawSubjectPublicKeyInfo)
}

// cluster holds the connections to the other consenters of a channel.
type cluster struct {
	chain *chain
	local localTLS
	lock  sync.RWMutex
	peers map[uint64]*peer
}

// peer is a connection to one consenter, with one stream for Raft messages and one for forwarded
// client messages.
type peer struct {
	*Consenter
	connection          *grpc.ClientConn
	consensus, messages chan item
}

// item is a queued request. If sent is not nil, it receives the result of the send.
type item struct {
	request *StepRequest
	sent    chan<- error
}

// connect dials remotes and closes connections to consenters that are neither remotes nor voters.
// It reconnects to a consenter whose address or certificates have changed.
func (c *cluster) connect(remotes map[uint64]*Consenter, voters []uint64) {
	c.lock.Lock()
	defer c.lock.Unlock()
	for id, old := range c.peers {
		current := remotes[id]
		if current == nil && !contains(voters, id) || current != nil && !proto.Equal(current, old.Consenter) {
			old.connection.Close()
			delete(c.peers, id)
		}
	}
	for id, consenter := range remotes {
		if c.peers[id] == nil {
			c.peers[id] = c.dial(id, consenter)
		}
	}
}

func (c *cluster) dial(id uint64, consenter *Consenter) *peer {
	config := &tls.Config{
		Certificates: []tls.Certificate{c.local.certificate},
		RootCAs:      c.local.roots,
		VerifyPeerCertificate: func(presented [][]byte, _ [][]*x509.Certificate) error {
			if keyOf(presented[0]) != keyOf(consenter.ServerTLSCert) {
				return errors.New("the server certificate does not match the channel configuration")
			}
			return nil
		},
	}
	retry := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, MaxDelay: time.Second}
	connection, err := grpc.Dial(
		net.JoinHostPort(consenter.Host, strconv.Itoa(int(consenter.Port))),
		grpc.WithTransportCredentials(credentials.NewTLS(config)),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: rpcTimeout}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: time.Minute, Timeout: 20 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessageSize)),
	)
	must(err)
	p := &peer{consenter, connection, make(chan item, sendBufferSize), make(chan item, sendBufferSize)}
	go p.sendLoop(p.consensus, func() { c.chain.unreachable <- id })
	go p.sendLoop(p.messages, func() {})
	return p
}

// sendLoop sends queued requests over one stream and reopens it after a failure. It runs until the
// process exits.
func (p *peer) sendLoop(queue <-chan item, onFailure func()) {
	var stream grpc.ClientStream
	for item := range queue {
		var err error
		if stream == nil {
			stream, err = open(context.Background(), p.connection, "/orderer.Cluster/Step")
			if err == nil {
				go func(stream grpc.ClientStream) {
					err := stream.RecvMsg(&StepResponse{})
					log.Printf("The stream to %s:%d ended: %v", p.Host, p.Port, err)
				}(stream)
			}
		}
		if err == nil {
			err = stream.SendMsg(item.request)
		}
		if err != nil {
			stream = nil
			onFailure()
		}
		if item.sent != nil {
			item.sent <- err
		}
	}
}

func open(ctx context.Context, connection *grpc.ClientConn, method string) (grpc.ClientStream, error) {
	return connection.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, method)
}

func (c *cluster) peer(id uint64) *peer {
	c.lock.RLock()
	defer c.lock.RUnlock()
	return c.peers[id]
}

// isMember reports whether another consenter's client certificate has this public key.
func (c *cluster) isMember(key string) bool {
	c.lock.RLock()
	defer c.lock.RUnlock()
	for _, peer := range c.peers {
		if key != "" && key == keyOf(peer.ClientTLSCert) {
			return true
		}
	}
	return false
}

// sendConsensus queues a Raft message. It returns false if the peer is unknown or its queue is
// full.
func (c *cluster) sendConsensus(to uint64, message, metadata []byte) bool {
	peer := c.peer(to)
	if peer == nil {
		return false
	}
	request := &ConsensusRequest{Channel: c.chain.name, Payload: message, Metadata: metadata}
	select {
	case peer.consensus <- item{request: &StepRequest{Consensus: request}}:
		return true
	default:
		return false
	}
}

// forward sends a client message to the leader, which does not acknowledge it.
func (c *cluster) forward(leader uint64, request *SubmitRequest) error {
	peer, sent := c.peer(leader), make(chan error, 1)
	if peer == nil {
		return fmt.Errorf("the leader %d is not known", leader)
	}
	peer.messages <- item{&StepRequest{Submit: request}, sent}
	select {
	case err := <-sent:
		return err
	case <-time.After(rpcTimeout):
		return errors.New("timed out forwarding the message to the leader")
	}
}

// pull requests blocks first to last from each consenter in turn, until one delivers all the
// remaining blocks.
func (c *cluster) pull(first, last uint64, onBlock func([]byte) error) {
	c.lock.RLock()
	defer c.lock.RUnlock()
	for _, peer := range c.peers {
		err := c.pullFrom(peer, first, last, onBlock)
		if err == nil {
			return
		}
		log.Printf("Pulling blocks from %s:%d ended: %v", peer.Host, peer.Port, err)
		first = c.chain.journal.height()
	}
	time.Sleep(c.chain.config.tick)
}

func (c *cluster) pullFrom(peer *peer, first, last uint64, onBlock func([]byte) error) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	stream, err := open(ctx, peer.connection, "/orderer.AtomicBroadcast/Deliver")
	if err != nil {
		return err
	}
	hash := sha256.Sum256(c.local.certificate.Certificate[0])
	header := &ChannelHeader{
		Type:        typeSeek,
		Timestamp:   &Timestamp{Seconds: time.Now().Unix()},
		ChannelID:   c.chain.name,
		TLSCertHash: hash[:],
	}
	seek := &SeekInfo{
		Start:         &SeekPosition{Specified: &SeekSpecified{Number: first}},
		Stop:          &SeekPosition{Specified: &SeekSpecified{Number: last}},
		ErrorResponse: bestEffort,
	}
	if err := stream.SendMsg(c.chain.signer.envelope(header, encode(seek))); err != nil {
		return err
	}
	for number := first; number <= last; number++ {
		idleTimer := time.AfterFunc(pullTimeout, cancel)
		response := &DeliverResponse{}
		err := stream.RecvMsg(response)
		idleTimer.Stop()
		if err != nil {
			return err
		}
		if response.Block == nil {
			return fmt.Errorf("received status %d instead of block %d", response.Status, number)
		}
		if err := onBlock(response.Block); err != nil {
			return err
		}
	}
	return nil
}
