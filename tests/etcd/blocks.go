package main

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"fmt"
	"math/big"
	"os"
	"path/filepath"
	"time"

	"github.com/golang/protobuf/proto"
)

// Header types that this orderer distinguishes.
const (
	typeConfig       = 1
	typeConfigUpdate = 2
	typeSeek         = 5
)

// newBlock creates the block after previous, with empty metadata, for the leader to propose.
func newBlock(previous *BlockHeader, envelopes [][]byte) *Block {
	header := &BlockHeader{Number: previous.Number + 1, PreviousHash: previous.hash(), DataHash: dataHash(envelopes)}
	return &Block{Header: header, Data: &Entries{Entries: envelopes}, Metadata: &Entries{Entries: make([][]byte, 5)}}
}

func decodeBlock(encoded []byte) (*Block, error) {
	block := &Block{}
	if err := proto.Unmarshal(encoded, block); err != nil {
		return nil, err
	}
	if block.Header == nil || block.Data == nil || block.Metadata == nil || len(block.Metadata.Entries) < 5 {
		return nil, fmt.Errorf("the block lacks header, data or metadata")
	}
	return block, nil
}

func dataHash(envelopes [][]byte) []byte {
	hash := sha256.Sum256(bytes.Join(envelopes, nil))
	return hash[:]
}

// encoded returns the ASN.1 encoding of the header, which is hashed and signed.
func (h *BlockHeader) encoded() []byte {
	encoded, err := asn1.Marshal(struct {
		Number                 *big.Int
		PreviousHash, DataHash []byte
	}{new(big.Int).SetUint64(h.Number), h.PreviousHash, h.DataHash})
	must(err)
	return encoded
}

func (h *BlockHeader) hash() []byte {
	hash := sha256.Sum256(h.encoded())
	return hash[:]
}

// verifyChain checks the block's number, previous hash and data hash.
func (b *Block) verifyChain(previous *BlockHeader) error {
	if b.Header.Number != previous.Number+1 || !bytes.Equal(b.Header.PreviousHash, previous.hash()) {
		return fmt.Errorf("block %d does not follow block %d", b.Header.Number, previous.Number)
	}
	if !bytes.Equal(b.Header.DataHash, dataHash(b.Data.Entries)) {
		return fmt.Errorf("block %d does not match the data hash in its header", b.Header.Number)
	}
	return nil
}

// writeMetadata adds the orderer's metadata and signature to a committed block.
func (b *Block) writeMetadata(lastConfig uint64, consenters *BlockMetadata, signer *identity) {
	last := &LastConfig{Index: lastConfig}
	value := encode(&OrdererBlockMetadata{
		LastConfig:        last,
		ConsenterMetadata: encode(&Metadata{Value: encode(consenters)}),
	})
	header := signer.header()
	signature := signer.sign(value, header, b.Header.encoded())
	b.Metadata.Entries[0] = encode(&Metadata{
		Value:      value,
		Signatures: []*MetadataSignature{{SignatureHeader: header, Signature: signature}},
	})
	b.Metadata.Entries[1] = encode(&Metadata{Value: encode(last)})
}

// readMetadata returns the values stored by writeMetadata. They are empty in a genesis block.
func (b *Block) readMetadata() (lastConfig uint64, consenters *BlockMetadata) {
	signed, metadata, inner := &Metadata{}, &OrdererBlockMetadata{}, &Metadata{}
	consenters = &BlockMetadata{}
	must(proto.Unmarshal(b.Metadata.Entries[0], signed))
	must(proto.Unmarshal(signed.Value, metadata))
	must(proto.Unmarshal(metadata.ConsenterMetadata, inner))
	must(proto.Unmarshal(inner.Value, consenters))
	if metadata.LastConfig != nil {
		lastConfig = metadata.LastConfig.Index
	}
	return lastConfig, consenters
}

// openEnvelope returns the channel header and the payload data of an encoded envelope.
func openEnvelope(encoded []byte) (*ChannelHeader, []byte, error) {
	envelope, payload, header := &Envelope{}, &Payload{}, &ChannelHeader{}
	if err := proto.Unmarshal(encoded, envelope); err != nil {
		return nil, nil, err
	}
	if err := proto.Unmarshal(envelope.Payload, payload); err != nil {
		return nil, nil, err
	}
	if payload.Header == nil {
		return nil, nil, fmt.Errorf("the message has no header")
	}
	return header, payload.Data, proto.Unmarshal(payload.Header.ChannelHeader, header)
}

// channelConfig is the subset of the channel configuration that a consenter uses.
type channelConfig struct {
	sequence uint64
	// version is the version of the ConsensusType value, which holds the consenters and options.
	version      uint64
	consenters   []*Consenter
	options      *Options
	tick         time.Duration
	batch        *BatchSize
	batchTimeout time.Duration
}

// configIn parses the block's configuration. It returns nil if this is not a configuration block.
func configIn(block *Block) (*channelConfig, error) {
	header, data, err := openEnvelope(block.Data.Entries[0])
	if err != nil || header.Type != typeConfig {
		return nil, err
	}
	envelope := &ConfigEnvelope{}
	if err := proto.Unmarshal(data, envelope); err != nil {
		return nil, err
	}
	values := envelope.Config.ChannelGroup.Groups["Orderer"].Values
	kind, batch, timeout := &ConsensusType{}, &BatchSize{}, &BatchTimeout{}
	for name, message := range map[string]proto.Message{"ConsensusType": kind, "BatchSize": batch, "BatchTimeout": timeout} {
		if err := proto.Unmarshal(values[name].Value, message); err != nil {
			return nil, err
		}
	}
	tick, err := time.ParseDuration(kind.Metadata.Options.TickInterval)
	if err != nil {
		return nil, err
	}
	batchTimeout, err := time.ParseDuration(timeout.Timeout)
	return &channelConfig{
		sequence:     envelope.Config.Sequence,
		version:      values["ConsensusType"].Version,
		consenters:   kind.Metadata.Consenters,
		options:      kind.Metadata.Options,
		tick:         tick,
		batch:        batch,
		batchTimeout: batchTimeout,
	}, err
}

// identity is the orderer's MSP signing identity.
type identity struct {
	creator []byte
	key     *ecdsa.PrivateKey
}

// loadIdentity reads an MSP directory in the layout of Fabric's cryptogen.
func loadIdentity(mspID, dir string) *identity {
	readSingle := func(pattern string) []byte {
		found, err := filepath.Glob(filepath.Join(dir, pattern))
		must(err)
		if len(found) != 1 {
			panic(fmt.Sprintf("%s has %d files matching %s, expected one", dir, len(found), pattern))
		}
		content, err := os.ReadFile(found[0])
		must(err)
		return content
	}
	block, _ := pem.Decode(readSingle("keystore/*"))
	key, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	must(err)
	creator := encode(&SerializedIdentity{MSPID: mspID, IDBytes: readSingle("signcerts/*")})
	return &identity{creator, key.(*ecdsa.PrivateKey)}
}

func (i *identity) header() []byte {
	nonce := make([]byte, 24)
	_, err := rand.Read(nonce)
	must(err)
	return encode(&SignatureHeader{Creator: i.creator, Nonce: nonce})
}

// sign signs the concatenation of parts. Fabric accepts only low-S signatures.
func (i *identity) sign(parts ...[]byte) []byte {
	hash := sha256.Sum256(bytes.Join(parts, nil))
	r, s, err := ecdsa.Sign(rand.Reader, i.key, hash[:])
	must(err)
	order := i.key.Params().N
	if s.Cmp(new(big.Int).Rsh(order, 1)) > 0 {
		s.Sub(order, s)
	}
	signature, err := asn1.Marshal(struct{ R, S *big.Int }{r, s})
	must(err)
	return signature
}

// envelope creates a signed envelope.
func (i *identity) envelope(header *ChannelHeader, data []byte) *Envelope {
	payload := encode(&Payload{Header: &Header{ChannelHeader: encode(header), SignatureHeader: i.header()}, Data: data})
	return &Envelope{Payload: payload, Signature: i.sign(payload)}
}
