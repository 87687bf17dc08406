'use strict';
// Submits transactions as a fabric-common application does (proposal, commit, committer), and reads
// the blocks with fabric-common's event service.

const crypto = require('node:crypto');
const { Client, User, Eventer } = require('fabric-common');
const fabproto = require('fabric-protos');
const { client, inspectBlock, fetch, TIMEOUT_MS } = require('./wire.js');

const CHAINCODE = 'asset';

/** Creates the fabric-common objects needed to connect to the orderer. */
function application(context) {
    const sdk = new Client('application');
    if (context.settings.mutual) {
        sdk.setTlsClientCertAndKey(context.clientTls.certificate.toString(), context.clientTls.key.toString());
    }
    const endpoint = sdk.newEndpoint({
        url: `grpcs://${context.settings.orderer}`,
        pem: context.roots.toString(),
        'ssl-target-name-override': 'localhost',
        requestTimeout: TIMEOUT_MS,
        'grpc-wait-for-ready-timeout': TIMEOUT_MS,
    });
    const user = User.createUser('user1', '', context.user.mspid, context.user.certificate, context.user.key);
    return { sdk, endpoint, channel: sdk.newChannel(context.channel), identity: () => sdk.newIdentityContext(user) };
}

/** Builds an endorsed transaction. No peer is running, so this signs with the peer's key. */
function endorsed(context, application, text) {
    const identity = application.identity();
    const endorsement = application.channel.newEndorsement(CHAINCODE);
    endorsement.build(identity, { fcn: 'set', args: [text, crypto.randomBytes(200)] });
    endorsement.sign(identity);
    const payload = fabproto.protos.ProposalResponsePayload.encode({
        proposal_hash: crypto.randomBytes(32),
        extension: fabproto.protos.ChaincodeAction.encode({
            response: { status: 200 },
            chaincode_id: { name: CHAINCODE, version: '1.0' },
        }).finish(),
    }).finish();
    const signature = context.peer.sign(Buffer.concat([payload, context.peer.creator]));
    endorsement._proposalResponses = [{
        response: { status: 200 }, payload, endorsement: { endorser: context.peer.creator, signature },
    }];
    const commit = endorsement.newCommit();
    commit.build(identity);
    commit.sign(identity);
    return { commit, txId: endorsement.getTransactionId() };
}

/** Retries on SERVICE_UNAVAILABLE, because a newly joined channel may have no leader yet. */
async function broadcast(commit, committer) {
    const deadline = Date.now() + TIMEOUT_MS;
    for (;;) {
        const response = await commit.send({ targets: [committer] });
        if (response.status !== 'SERVICE_UNAVAILABLE' || Date.now() > deadline) return response;
        await new Promise((resolve) => setTimeout(resolve, 50));
    }
}

async function transactions(context) {
    const app = application(context);
    const committer = app.sdk.newCommitter('orderer', 'OrdererOrgMSP');
    await committer.connect(app.endpoint);
    app.channel.addCommitter(committer);

    const sent = [];
    for (let i = 0; i < context.settings.count; i += 1) {
        const { commit, txId } = endorsed(context, app, `asset-${i}`);
        const response = await broadcast(commit, committer);
        sent.push({ txId, status: response.status, info: response.info });
    }
    // Send concurrently, with one stream per transaction on the same connection.
    const concurrent = Array.from({ length: context.settings.count }, (_, i) => endorsed(context, app, `together-${i}`));
    const responses = await Promise.all(concurrent.map(({ commit }) => commit.send({ targets: [committer] })));
    responses.forEach(({ status, info }, i) => sent.push({ txId: concurrent[i].txId, status, info }));

    const { commit: tampered } = endorsed(context, app, 'spoilt');
    tampered._signature[tampered._signature.length - 1] ^= 1;
    const rejected = await tampered.send({ targets: [committer] });
    committer.disconnect();

    const txIds = sent.map(({ txId }) => txId);
    return { sent, refused: rejected, events: await events(app, txIds), chain: await chain(context) };
}

/**
 * Reads blocks with fabric-common's event service. It is designed for peers, but the orderer's
 * Deliver uses the same messages under another service name.
 */
async function events(app, txIds) {
    const eventer = new Eventer('orderer', app.sdk, 'OrdererOrgMSP');
    eventer.serviceClass = fabproto.services.orderer.AtomicBroadcast;
    await eventer.connect(app.endpoint);
    const service = app.channel.newEventService('blocks');
    const identity = app.identity();
    service.build(identity, { startBlock: 0, blockType: 'full' });
    service.sign(identity);
    const missing = new Set(txIds);
    const blocks = [];
    const done = new Promise((resolve, reject) => {
        setTimeout(() => reject(new Error(`${missing.size} transactions were not seen`)), TIMEOUT_MS).unref();
        service.registerBlockListener((error, event) => {
            if (error) return reject(error);
            const transactions = event.block.data.data.map(({ payload }) => {
                const header = payload.header.channel_header;
                missing.delete(header.tx_id);
                return { type: header.typeString, txId: header.tx_id };
            });
            const signers = event.block.metadata.metadata[0].signatures.map((s) => s.signature_header.creator.mspid);
            blocks.push({ number: event.blockNumber.toNumber(), transactions, signers });
            if (missing.size === 0) resolve();
        }, { unregister: false });
    });
    await service.send({ targets: [eventer] });
    await done;
    service.close();
    return blocks;
}

/** Fetches the whole chain and verifies it with wire.js. */
async function chain(context) {
    const orderer = client(context);
    const { blocks, status } = await fetch(orderer, context, { start: 'oldest', stop: 'newest' });
    orderer.close();
    return { status, blocks: blocks.map((block, i) => inspectBlock(block, blocks[i - 1])) };
}

module.exports = { transactions };
