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

// Values of Fabric's protobuf enums.
const (
	statusSuccess            = 200
	statusNotFound           = 404
	statusNotImplemented     = 501
	statusServiceUnavailable = 503
	failIfNotReady           = 1
	bestEffort               = 1
)

// serveGRPC creates the server that clients and orderers share. It requests a client certificate,
// but only consenters have to present one.
func (o *orderer) serveGRPC() *grpc.Server {
	server := grpc.NewServer(
		grpc.Creds(credentials.NewTLS(&tls.Config{
			Certificates: []tls.Certificate{o.tls.certificate},
			ClientAuth:   tls.RequestClientCert,
			MinVersion:   tls.VersionTLS12,
			// Fabric's clients have no TLS sessions to resume with a replacement orderer.
			SessionTicketsDisabled: true,
		})),
		grpc.MaxRecvMsgSize(maxMessageSize),
		// Clients that ping more often than MinTime are disconnected.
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

// step handles Cluster.Step. It sends no responses, and the first rejected request ends the stream.
func (o *orderer) step(_ interface{}, stream grpc.ServerStream) error {
	caller := ""
	if from, ok := grpcpeer.FromContext(stream.Context()); ok {
		if presented := from.AuthInfo.(credentials.TLSInfo).State.PeerCertificates; len(presented) > 0 {
			caller = keyOf(presented[0].Raw)
		}
	}
	for {
		request := &StepRequest{}
		if err := stream.RecvMsg(request); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		chain := o.chainByName(request.channel())
		if chain == nil {
			return fmt.Errorf("channel %s doesn't exist", request.channel())
		}
		if !chain.cluster.isMember(caller) {
			return fmt.Errorf("certificate extracted from TLS connection isn't authorized")
		}
		if err := chain.receive(request); err != nil {
			log.Printf("Rejected a request from another orderer: %v", err)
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

// broadcast submits client messages for ordering without validating them. Configuration updates
// return NOT_IMPLEMENTED and must be sent to an orderer that can validate them.
func (o *orderer) broadcast(_ interface{}, stream grpc.ServerStream) error {
	for {
		envelope := &Envelope{}
		if err := stream.RecvMsg(envelope); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		encoded := encode(envelope)
		response := &BroadcastResponse{Status: statusSuccess}
		header, _, err := openEnvelope(encoded)
		if err != nil {
			return err
		}
		if chain := o.chainByName(header.ChannelID); chain == nil {
			response.Status = statusNotFound
		} else if header.Type == typeConfigUpdate {
			response.Status = statusNotImplemented
		} else if err := chain.submit(encoded, 0); err != nil {
			response.Status, response.Info = statusServiceUnavailable, err.Error()
		}
		if err := stream.SendMsg(response); err != nil || response.Status != statusSuccess {
			return err
		}
	}
}

// deliver streams existing and future blocks to any client, without access control.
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
		if chain := o.chainByName(header.ChannelID); chain != nil {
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
		block, appended := c.journal.block(number)
		for block == nil {
			if seek.Behavior == failIfNotReady {
				return statusNotFound, nil
			}
			select {
			case <-appended:
				block, appended = c.journal.block(number)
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
