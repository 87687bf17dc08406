package main

import "github.com/golang/protobuf/proto"

// The subset of Fabric's protobuf messages that this program needs. The protobuf library reads the
// field numbers from the struct tags. A oneof is a set of fields of which at most one is set.
// Nested messages that are not inspected remain bytes.

// XXX_NoUnkeyedLiteral implements proto.Message for the struct that embeds it. The protobuf library
// ignores a field with this name.
type XXX_NoUnkeyedLiteral struct{}

func (XXX_NoUnkeyedLiteral) Reset()         {}
func (XXX_NoUnkeyedLiteral) String() string { return "" }
func (XXX_NoUnkeyedLiteral) ProtoMessage()  {}

func encode(message proto.Message) []byte {
	encoded, err := proto.Marshal(message)
	must(err)
	return encoded
}

// Blocks and envelopes (package common).

type Block struct {
	XXX_NoUnkeyedLiteral
	Header   *BlockHeader `protobuf:"bytes,1,opt"`
	Data     *Entries     `protobuf:"bytes,2,opt"`
	Metadata *Entries     `protobuf:"bytes,3,opt"`
}

type BlockHeader struct {
	XXX_NoUnkeyedLiteral
	Number       uint64 `protobuf:"varint,1,opt,proto3"`
	PreviousHash []byte `protobuf:"bytes,2,opt,proto3"`
	DataHash     []byte `protobuf:"bytes,3,opt,proto3"`
}

// Entries represents both BlockData and BlockMetadata of package common.
type Entries struct {
	XXX_NoUnkeyedLiteral
	Entries [][]byte `protobuf:"bytes,1,rep,proto3"`
}

type Metadata struct {
	XXX_NoUnkeyedLiteral
	Value      []byte               `protobuf:"bytes,1,opt,proto3"`
	Signatures []*MetadataSignature `protobuf:"bytes,2,rep"`
}

type MetadataSignature struct {
	XXX_NoUnkeyedLiteral
	SignatureHeader []byte `protobuf:"bytes,1,opt,proto3"`
	Signature       []byte `protobuf:"bytes,2,opt,proto3"`
}

type OrdererBlockMetadata struct {
	XXX_NoUnkeyedLiteral
	LastConfig        *LastConfig `protobuf:"bytes,1,opt"`
	ConsenterMetadata []byte      `protobuf:"bytes,2,opt,proto3"`
}

type LastConfig struct {
	XXX_NoUnkeyedLiteral
	Index uint64 `protobuf:"varint,1,opt,proto3"`
}

type Envelope struct {
	XXX_NoUnkeyedLiteral
	Payload   []byte `protobuf:"bytes,1,opt,proto3"`
	Signature []byte `protobuf:"bytes,2,opt,proto3"`
}

type Payload struct {
	XXX_NoUnkeyedLiteral
	Header *Header `protobuf:"bytes,1,opt"`
	Data   []byte  `protobuf:"bytes,2,opt,proto3"`
}

type Header struct {
	XXX_NoUnkeyedLiteral
	ChannelHeader   []byte `protobuf:"bytes,1,opt,proto3"`
	SignatureHeader []byte `protobuf:"bytes,2,opt,proto3"`
}

type ChannelHeader struct {
	XXX_NoUnkeyedLiteral
	Type        int32      `protobuf:"varint,1,opt,proto3"`
	Timestamp   *Timestamp `protobuf:"bytes,3,opt"`
	ChannelID   string     `protobuf:"bytes,4,opt,proto3"`
	TLSCertHash []byte     `protobuf:"bytes,8,opt,proto3"`
}

type Timestamp struct {
	XXX_NoUnkeyedLiteral
	Seconds int64 `protobuf:"varint,1,opt,proto3"`
}

type SignatureHeader struct {
	XXX_NoUnkeyedLiteral
	Creator []byte `protobuf:"bytes,1,opt,proto3"`
	Nonce   []byte `protobuf:"bytes,2,opt,proto3"`
}

type SerializedIdentity struct {
	XXX_NoUnkeyedLiteral
	MSPID   string `protobuf:"bytes,1,opt,proto3"`
	IDBytes []byte `protobuf:"bytes,2,opt,proto3"`
}

// Channel configuration (packages common, orderer, etcdraft).

type ConfigEnvelope struct {
	XXX_NoUnkeyedLiteral
	Config *Config `protobuf:"bytes,1,opt"`
}

type Config struct {
	XXX_NoUnkeyedLiteral
	Sequence     uint64       `protobuf:"varint,1,opt,proto3"`
	ChannelGroup *ConfigGroup `protobuf:"bytes,2,opt"`
}

type ConfigGroup struct {
	XXX_NoUnkeyedLiteral
	Groups map[string]*ConfigGroup `protobuf:"bytes,2,rep" protobuf_key:"bytes,1,opt,proto3" protobuf_val:"bytes,2,opt,proto3"`
	Values map[string]*ConfigValue `protobuf:"bytes,3,rep" protobuf_key:"bytes,1,opt,proto3" protobuf_val:"bytes,2,opt,proto3"`
}

type ConfigValue struct {
	XXX_NoUnkeyedLiteral
	Version uint64 `protobuf:"varint,1,opt,proto3"`
	Value   []byte `protobuf:"bytes,2,opt,proto3"`
}

type ConsensusType struct {
	XXX_NoUnkeyedLiteral
	Metadata *ConfigMetadata `protobuf:"bytes,2,opt"`
}

type ConfigMetadata struct {
	XXX_NoUnkeyedLiteral
	Consenters []*Consenter `protobuf:"bytes,1,rep"`
	Options    *Options     `protobuf:"bytes,2,opt"`
}

type Consenter struct {
	XXX_NoUnkeyedLiteral
	Host          string `protobuf:"bytes,1,opt,proto3"`
	Port          uint32 `protobuf:"varint,2,opt,proto3"`
	ClientTLSCert []byte `protobuf:"bytes,3,opt,proto3"`
	ServerTLSCert []byte `protobuf:"bytes,4,opt,proto3"`
}

type Options struct {
	XXX_NoUnkeyedLiteral
	TickInterval         string `protobuf:"bytes,1,opt,proto3"`
	ElectionTick         uint32 `protobuf:"varint,2,opt,proto3"`
	HeartbeatTick        uint32 `protobuf:"varint,3,opt,proto3"`
	MaxInflightBlocks    uint32 `protobuf:"varint,4,opt,proto3"`
	SnapshotIntervalSize uint32 `protobuf:"varint,5,opt,proto3"`
}

type BatchSize struct {
	XXX_NoUnkeyedLiteral
	MaxMessageCount   uint32 `protobuf:"varint,1,opt,proto3"`
	PreferredMaxBytes uint32 `protobuf:"varint,3,opt,proto3"`
}

type BatchTimeout struct {
	XXX_NoUnkeyedLiteral
	Timeout string `protobuf:"bytes,1,opt,proto3"`
}

// Raft metadata stored in blocks and published by the leader (package etcdraft).

type BlockMetadata struct {
	XXX_NoUnkeyedLiteral
	ConsenterIDs    []uint64 `protobuf:"varint,1,rep,packed,proto3"`
	NextConsenterID uint64   `protobuf:"varint,2,opt,proto3"`
	RaftIndex       uint64   `protobuf:"varint,3,opt,proto3"`
}

type ClusterMetadata struct {
	XXX_NoUnkeyedLiteral
	ActiveNodes []uint64 `protobuf:"varint,1,rep,packed,proto3"`
}

// gRPC stream messages (package orderer).

type StepRequest struct {
	XXX_NoUnkeyedLiteral
	Consensus *ConsensusRequest `protobuf:"bytes,1,opt"`
	Submit    *SubmitRequest    `protobuf:"bytes,2,opt"`
}

type StepResponse struct{ XXX_NoUnkeyedLiteral }

type ConsensusRequest struct {
	XXX_NoUnkeyedLiteral
	Channel  string `protobuf:"bytes,1,opt,proto3"`
	Payload  []byte `protobuf:"bytes,2,opt,proto3"`
	Metadata []byte `protobuf:"bytes,3,opt,proto3"`
}

type SubmitRequest struct {
	XXX_NoUnkeyedLiteral
	Channel           string `protobuf:"bytes,1,opt,proto3"`
	LastValidationSeq uint64 `protobuf:"varint,2,opt,proto3"`
	Envelope          []byte `protobuf:"bytes,3,opt,proto3"`
}

type BroadcastResponse struct {
	XXX_NoUnkeyedLiteral
	Status int32  `protobuf:"varint,1,opt,proto3"`
	Info   string `protobuf:"bytes,2,opt,proto3"`
}

type SeekInfo struct {
	XXX_NoUnkeyedLiteral
	Start         *SeekPosition `protobuf:"bytes,1,opt"`
	Stop          *SeekPosition `protobuf:"bytes,2,opt"`
	Behavior      int32         `protobuf:"varint,3,opt,proto3"`
	ErrorResponse int32         `protobuf:"varint,4,opt,proto3"`
}

type SeekPosition struct {
	XXX_NoUnkeyedLiteral
	Newest    *SeekEnd       `protobuf:"bytes,1,opt"`
	Oldest    *SeekEnd       `protobuf:"bytes,2,opt"`
	Specified *SeekSpecified `protobuf:"bytes,3,opt"`
}

type SeekEnd struct{ XXX_NoUnkeyedLiteral }

type SeekSpecified struct {
	XXX_NoUnkeyedLiteral
	Number uint64 `protobuf:"varint,1,opt,proto3"`
}

type DeliverResponse struct {
	XXX_NoUnkeyedLiteral
	Status int32  `protobuf:"varint,1,opt,proto3"`
	Block  []byte `protobuf:"bytes,2,opt,proto3"`
}
