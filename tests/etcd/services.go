package main

import (
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"math"
	"time"

	"github.com/golang/protobuf/proto"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	grpcpeer "google.golang.org/grpc/peer"
)

// Statuses and settings of the messages, by their numbers.
const (
	statusSuccess            = 200
	statusNotFound           = 404
	statusNotImplemented     = 501
	statusServiceUnavailable = 503
	failIfNotReady           = 1
	bestEffort               = 1
)

// serveGRPC serves clients and orderers on one port. It asks callers for a certificate, and only consenters need one.
func (o *orderer) serveGRPC() *grpc.Server {
	server := grpc.NewServer(
		grpc.Creds(credentials.NewTLS(&tls.Config{
			Certificates: []tls.Certificate{o.tls.certificate},
			ClientAuth:   tls.RequestClientCert,
			MinVersion:   tls.VersionTLS12,
			// Fabric's clients have no sessions to resume with a successor.
			SessionTicketsDisabled: true,
		})),
		grpc.MaxRecvMsgSize(maxMessageSize),
		// Whoever pings more often is disconnected.
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Minute, PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 2 * time.Hour, Timeout: 20 * time.Second}),
	)
	service := func(name string, methods map[string]grpc.StreamHandler) {
		description := &grpc.ServiceDesc{ServiceName: name, HandlerType: (*interface{})(nil)}
		for method, handler := range methods {
			description.Streams = append(description.Streams, grpc.StreamDesc{
				StreamName: method, Handler: handler, ServerStreams: true, ClientStreams: true,
			})
		}
		server.RegisterService(description, o)
	}
	service("orderer.Cluster", map[string]grpc.StreamHandler{"Step": o.step})
	service("orderer.AtomicBroadcast", map[string]grpc.StreamHandler{"Broadcast": o.broadcast, "Deliver": o.deliver})
	return server
}

// step takes what another consenter sends. The first thing that is refused ends the stream; nothing else is ever answered.
func (o *orderer) step(_ interface{}, stream grpc.ServerStream) error {
	caller := ""
	if from, ok := grpcpeer.FromContext(stream.Context()); ok {
		if shown := from.AuthInfo.(credentials.TLSInfo).State.PeerCertificates; len(shown) > 0 {
			caller = keyOf(shown[0].Raw)
		}
	}
	for {
		request := &StepRequest{}
		if err := stream.RecvMsg(request); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		chain := o.serves(request.channel())
		if chain == nil {
			return fmt.Errorf("channel %s doesn't exist", request.channel())
		}
		if !chain.cluster.knows(caller) {
			return fmt.Errorf("certificate extracted from TLS connection isn't authorized")
		}
		if err := chain.receive(request); err != nil {
			log.Printf("A request of another orderer is refused: %v", err)
			return err
		}
	}
}

func (r *StepRequest) channel() string {
	if r.Consensus != nil {
		return r.Consensus.Channel
	}
	if r.Submit != nil {
		return r.Submit.Channel
	}
	return ""
}

// broadcast has the messages of clients ordered, unchecked. Configuration updates belong to orderers that can judge them.
func (o *orderer) broadcast(_ interface{}, stream grpc.ServerStream) error {
	for {
		envelope := &Envelope{}
		if err := stream.RecvMsg(envelope); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		encoded := encode(envelope)
		answer := &BroadcastResponse{Status: statusSuccess}
		header, _, err := openEnvelope(encoded)
		if err != nil {
			return err
		}
		if chain := o.serves(header.ChannelID); chain == nil {
			answer.Status = statusNotFound
		} else if header.Type == typeConfigUpdate {
			answer.Status = statusNotImplemented
		} else if err := chain.submit(encoded, 0); err != nil {
			answer.Status, answer.Info = statusServiceUnavailable, err.Error()
		}
		if err := stream.SendMsg(answer); err != nil || answer.Status != statusSuccess {
			return err
		}
	}
}

// deliver gives blocks, those to come included, to whoever asks.
func (o *orderer) deliver(_ interface{}, stream grpc.ServerStream) error {
	for {
		envelope := &Envelope{}
		if err := stream.RecvMsg(envelope); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		header, data, err := openEnvelope(encode(envelope))
		if err != nil {
			return err
		}
		seek, status := &SeekInfo{}, int32(statusNotFound)
		if err := proto.Unmarshal(data, seek); err != nil {
			return err
		}
		if chain := o.serves(header.ChannelID); chain != nil {
			if status, err = chain.deliver(seek, stream); err != nil {
				return err
			}
		}
		if err := stream.SendMsg(&DeliverResponse{Status: status}); err != nil || status != statusSuccess {
			return err
		}
	}
}

func (c *chain) deliver(seek *SeekInfo, stream grpc.ServerStream) (int32, error) {
	height := c.journal.height()
	position := func(at *SeekPosition) uint64 {
		switch {
		case at.Newest != nil:
			return height - 1
		case at.Specified != nil:
			return at.Specified.Number
		default:
			return 0
		}
	}
	start, stop := position(seek.Start), position(seek.Stop)
	if start > height {
		return statusNotFound, nil
	}
	for number := start; number <= stop && number < math.MaxUint64; number++ {
		block, grown := c.journal.block(number)
		for block == nil {
			if seek.Behavior == failIfNotReady {
				return statusNotFound, nil
			}
			select {
			case <-grown:
				block, grown = c.journal.block(number)
			case <-stream.Context().Done():
				return 0, stream.Context().Err()
			}
		}
		if err := stream.SendMsg(&DeliverResponse{Block: block}); err != nil {
			return 0, err
		}
	}
	return statusSuccess, nil
}
