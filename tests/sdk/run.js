'use strict';
// usage: node run.js SCENARIO SETTINGS
//
// Runs a client scenario against an orderer and prints a JSON report as the last line of output.
// The calling test checks the report.
//
// SETTINGS is a JSON object: orderer (host:port), admin (host:port), fixtures (directory), channel,
// mutual (whether the orderer requires client certificates) and count (number of messages).
// Packages are resolved through NODE_PATH.

const fs = require('node:fs');
const path = require('node:path');
const { X509Certificate } = require('node:crypto');
const wire = require('./wire.js');

const settings = JSON.parse(process.argv[3]);
const cryptoPath = (relative) => path.join(settings.fixtures, 'crypto', relative);
const file = (relative) => fs.readFileSync(cryptoPath(relative));
const ORDERERS = 'ordererOrganizations/orderer.test';
const ORG1 = 'peerOrganizations/org1.test';

/** The TLS client certificate and key. */
const clientTls = {
    certificate: file(`${ORG1}/users/User1@org1.test/tls/client.crt`),
    key: file(`${ORG1}/users/User1@org1.test/tls/client.key`),
};

/** Settings and credentials shared by all scenarios. */
const context = {
    settings,
    channel: settings.channel,
    user: wire.identity('Org1MSP', cryptoPath(`${ORG1}/users/User1@org1.test/msp`)),
    peer: wire.identity('Org1MSP', cryptoPath(`${ORG1}/peers/peer0.org1.test/msp`)),
    ordererAdmin: wire.identity('OrdererOrgMSP', cryptoPath(`${ORDERERS}/users/Admin@orderer.test/msp`)),
    nonMember: wire.identity('Org1MSP', cryptoPath('special/stranger-as-org1')), // terms: allow (fixture name)
    genesis: path.join(settings.fixtures, 'genesis', `${settings.channel}.block`),
    roots: file(`${ORDERERS}/tlsca/tlsca.orderer.test-cert.pem`),
    clientTls,
    tls: settings.mutual ? clientTls : {},
    tlsHash: settings.mutual ? wire.sha256(new X509Certificate(clientTls.certificate).raw) : undefined,
    untrustedTls: {
        certificate: file('special/orderer4-tls-stranger/server.crt'), // terms: allow (fixture name)
        key: file('special/orderer4-tls-stranger/server.key'), // terms: allow (fixture name)
    },
    adminTls: {
        certificate: file(`${ORDERERS}/users/Admin@orderer.test/tls/client.crt`),
        key: file(`${ORDERERS}/users/Admin@orderer.test/tls/client.key`),
    },
};

const scenarios = {
    ...require('./participation.js'),
    ...require('./transactions.js'),
    ...require('./streams.js'),
};

scenarios[process.argv[2]](context).then(
    (report) => fs.writeSync(1, JSON.stringify(report) + '\n'),
    (error) => {
        console.error(error);
        process.exitCode = 1;
    },
).finally(() => process.exit());
