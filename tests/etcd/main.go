// Command consenter stands in for the Hyperledger Fabric v2.5 orderer in mixed-cluster tests.
//
// Most of the behaviour that other orderers observe in Fabric's orderer comes from two libraries,
// etcd/raft and grpc-go. This program uses both and configures them as Fabric does. The versions
// are those of Debian 12 (3.4 and 1.33), which are older than those of Fabric v2.5. The surrounding
// code reimplements Fabric's behaviour: applying Raft entries, which are blocks (chain.go), block
// cutting on the leader (ordering.go), membership changes (consenters.go), the streams between
// consenters (cluster.go) and the gRPC services (services.go).
//
// Like Fabric's orderer, it reads orderer.yaml from FABRIC_CFG_PATH and joins a channel through the
// channel participation API. The API responses, metrics and log lines that the tests inspect use
// Fabric's wording.
//
// It omits behaviour that other consenters of a healthy channel cannot observe. It does not verify
// signatures or policies. It does not validate configuration updates: other orderers do that and
// forward the resulting configuration. A leader does not transfer leadership before its removal. A
// removed consenter does not become a follower. Only one channel is supported.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"

	"gopkg.in/yaml.v3"
)

// settings is the subset of orderer.yaml that this program uses.
type settings struct {
	General struct {
		ListenAddress string `yaml:"ListenAddress"`
		ListenPort    string `yaml:"ListenPort"`
		TLS           struct {
			PrivateKey  string   `yaml:"PrivateKey"`
			Certificate string   `yaml:"Certificate"`
			RootCAs     []string `yaml:"RootCAs"`
		} `yaml:"TLS"`
		LocalMSPDir string `yaml:"LocalMSPDir"`
		LocalMSPID  string `yaml:"LocalMSPID"`
	} `yaml:"General"`
	FileLedger struct {
		Location string `yaml:"Location"`
	} `yaml:"FileLedger"`
	Operations struct {
		ListenAddress string `yaml:"ListenAddress"`
	} `yaml:"Operations"`
	Admin struct {
		ListenAddress string `yaml:"ListenAddress"`
	} `yaml:"Admin"`
}

type orderer struct {
	settings settings
	tls      localTLS
	signer   *identity
	chain    atomic.Pointer[chain]
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	o := &orderer{}
	text, err := os.ReadFile(filepath.Join(os.Getenv("FABRIC_CFG_PATH"), "orderer.yaml"))
	must(err)
	must(yaml.Unmarshal(text, &o.settings))
	general := o.settings.General
	o.signer = loadIdentity(general.LocalMSPID, general.LocalMSPDir)
	o.tls.certificate, err = tls.LoadX509KeyPair(general.TLS.Certificate, general.TLS.PrivateKey)
	must(err)
	o.tls.roots = x509.NewCertPool()
	for _, path := range general.TLS.RootCAs {
		root, err := os.ReadFile(path)
		must(err)
		o.tls.roots.AppendCertsFromPEM(root)
	}
	must(os.MkdirAll(o.settings.FileLedger.Location, 0o700))

	orderers, err := net.Listen("tcp", net.JoinHostPort(general.ListenAddress, general.ListenPort))
	must(err)
	go o.serveGRPC().Serve(orderers)
	operations, err := net.Listen("tcp", o.settings.Operations.ListenAddress)
	must(err)
	go http.Serve(operations, http.HandlerFunc(o.metrics))
	admin, err := tls.Listen("tcp", o.settings.Admin.ListenAddress, &tls.Config{
		Certificates: []tls.Certificate{o.tls.certificate},
		ClientAuth:   tls.RequireAndVerifyClientCert,
		ClientCAs:    o.tls.roots,
	})
	must(err)

	journals, err := filepath.Glob(filepath.Join(o.settings.FileLedger.Location, "*"+journalSuffix))
	must(err)
	for _, path := range journals {
		name := strings.TrimSuffix(filepath.Base(path), journalSuffix)
		chain, err := openChain(name, nil, openJournal(path), o.signer, o.tls)
		must(err)
		o.chain.Store(chain)
	}
	log.Print("Beginning to serve requests")
	must(http.Serve(admin, http.HandlerFunc(o.participation)))
}

// journalSuffix is the extension of the file that stores all of a channel's state.
const journalSuffix = ".journal"

// chainByName returns the chain of the named channel, or nil if this orderer has not joined it.
func (o *orderer) chainByName(name string) *chain {
	if chain := o.chain.Load(); chain != nil && chain.name == name {
		return chain
	}
	return nil
}

func (o *orderer) metrics(response http.ResponseWriter, _ *http.Request) {
	if chain := o.chain.Load(); chain != nil {
		isLeader := 0
		if atomic.LoadUint64(&chain.leader) == chain.id {
			isLeader = 1
		}
		fmt.Fprintf(response, "consensus_etcdraft_is_leader{channel=%q} %d\n", chain.name, isLeader)
	}
}

const channels = "/participation/v1/channels"

// participation serves the channel participation API: POST joins a channel, GET returns its status.
func (o *orderer) participation(response http.ResponseWriter, request *http.Request) {
	fail := func(status int, reason interface{}) {
		response.WriteHeader(status)
		json.NewEncoder(response).Encode(map[string]string{"error": fmt.Sprint(reason)})
	}
	response.Header().Set("Content-Type", "application/json")
	name := strings.TrimPrefix(request.URL.Path, channels+"/")
	if request.Method == http.MethodPost {
		file, _, err := request.FormFile("config-block")
		if err != nil {
			fail(http.StatusBadRequest, err)
			return
		}
		encoded, err := io.ReadAll(file)
		must(err)
		if name, err = o.join(encoded); err != nil {
			fail(http.StatusBadRequest, err)
			return
		}
		response.WriteHeader(http.StatusCreated)
	}
	chain := o.chainByName(name)
	if chain == nil {
		fail(http.StatusNotFound, "channel does not exist")
		return
	}
	json.NewEncoder(response).Encode(map[string]interface{}{
		"name": name, "url": channels + "/" + name, "consensusRelation": "consenter", "status": "active",
		"height": chain.journal.height(),
	})
}

// join joins the channel defined by an encoded configuration block and returns its name.
func (o *orderer) join(encoded []byte) (string, error) {
	block, err := decodeBlock(encoded)
	if err != nil {
		return "", err
	}
	header, _, err := openEnvelope(block.Data.Entries[0])
	if err != nil {
		return "", err
	}
	journal := openJournal(filepath.Join(o.settings.FileLedger.Location, header.ChannelID+journalSuffix))
	chain, err := openChain(header.ChannelID, block, journal, o.signer, o.tls)
	if err != nil {
		return "", err
	}
	o.chain.Store(chain)
	return header.ChannelID, nil
}
