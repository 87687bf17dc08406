'use strict';
// Scenarios that use Broadcast and Deliver streams as gateways, peers and tools do.

const crypto = require('node:crypto');
const { common, orderer: messages } = require('@hyperledger/fabric-protos');
const wire = require('./wire.js');

const { HeaderType } = common;

/** Builds a normal message signed by the user. `overrides` replaces envelope parameters. */
function message(context, txId, overrides = {}) {
    const data = crypto.randomBytes(300);
    return wire.envelope({
        type: HeaderType.MESSAGE, channel: context.channel, signer: context.user, data, txId, tlsHash: context.tlsHash,
        ...overrides,
    });
}

/** Returns the next Broadcast response, the end of the stream, or its gRPC error. */
async function nextResponse(call) {
    try {
        const response = await call.next();
        if (response === null) return { end: true };
        return { status: wire.statusName(response.getStatus()), info: response.getInfo() };
    } catch (error) {
        return { grpc: error.code, details: error.details };
    }
}

/** Broadcasts one envelope. After a rejection, also records the next event on the idle stream. */
async function broadcastOne(client, envelope) {
    const call = wire.wrapStream(client.broadcast());
    call.send(envelope);
    const answer = await nextResponse(call);
    const after = answer.status && answer.status !== 'SUCCESS' ? await nextResponse(call) : null;
    call.finish();
    return { answer, after };
}

/** Broadcasts until the channel has a leader. */
async function waitForLeader(context, client) {
    const deadline = Date.now() + wire.TIMEOUT_MS;
    for (;;) {
        const { answer } = await broadcastOne(client, message(context, 'first'));
        if (answer.status === 'SUCCESS') return;
        if (Date.now() > deadline) throw new Error(`not ready: ${JSON.stringify(answer)}`);
        await new Promise((resolve) => setTimeout(resolve, 50));
    }
}

/** Fetches blocks and returns their numbers and the final status. */
async function blockNumbers(client, context, request) {
    const { blocks, status } = await wire.fetch(client, context, request);
    return { blocks: blocks.map((block) => block.getHeader().getNumber()), status };
}

async function streams(context) {
    const client = wire.client(context);
    await waitForLeader(context, client);

    // Open a Deliver stream for future blocks before sending the messages.
    const first = await wire.fetch(client, context, { start: 'newest', stop: 'newest' });
    const height = first.blocks[0].getHeader().getNumber() + 1;
    const open = wire.wrapStream(client.deliver());
    open.send(wire.seek({
        channel: context.channel, signer: context.user, start: height, stop: 'forever', tlsHash: context.tlsHash,
    }));

    // Send all envelopes before reading the first response.
    const stream = wire.wrapStream(client.broadcast());
    const txIds = Array.from({ length: context.settings.count }, (_, i) => `tx-${i}`);
    txIds.forEach((txId) => stream.send(message(context, txId)));
    stream.finish();
    const answers = [];
    do answers.push(await nextResponse(stream)); while (answers.at(-1).status);

    // Read blocks from the open stream until all envelopes have arrived.
    const live = [];
    let previous = first.blocks[0];
    const arrived = () => live.flatMap((block) => block.transactions).filter(({ txId }) => txIds.includes(txId));
    while (arrived().length < txIds.length) {
        const response = await open.next();
        if (!response.hasBlock()) throw new Error(`the open stream returned status ${response.getStatus()}`);
        live.push(wire.inspectBlock(response.getBlock(), previous));
        previous = response.getBlock();
    }
    const tip = previous.getHeader().getNumber();

    // Send several seek requests on one stream.
    const several = wire.wrapStream(client.deliver());
    const asked = [];
    for (const [start, stop] of [['oldest', 'oldest'], ['newest', 'newest'], [1, 2], ['oldest', 'newest'], [1, 1]]) {
        several.send(wire.seek({ channel: context.channel, signer: context.user, start, stop, tlsHash: context.tlsHash }));
        const { blocks, status } = await wire.blocksUntilStatus(several);
        asked.push({ blocks: blocks.map((block) => block.getHeader().getNumber()), status });
    }
    several.finish();

    const refusals = {
        wrongSignature: await broadcastOne(client, (() => {
            const tampered = message(context, 'spoilt');
            tampered.setSignature(context.user.sign(Buffer.from('something else')));
            return tampered;
        })()),
        outsider: await broadcastOne(client, message(context, 'non-member', { signer: context.nonMember })),
        unknownChannel: await broadcastOne(client, message(context, 'nowhere', { channel: 'nosuchchannel' })),
        tooLarge: await broadcastOne(client, message(context, 'large', { data: Buffer.alloc(70_000, 1) })),
        empty: await broadcastOne(client, new common.Envelope()),
        deliverOutsider: await blockNumbers(client, context, { start: 0, stop: 0, signer: context.nonMember }),
        deliverUnknownChannel: await blockNumbers(client, context, { start: 0, stop: 0, channel: 'nosuchchannel' }),
        deliverBackwards: await blockNumbers(client, context, { start: 2, stop: 1 }),
        deliverTooFar: await blockNumbers(client, context, { start: tip + 5, stop: tip + 9 }),
        deliverNotReady: await blockNumbers(client, context, { start: tip, stop: tip + 1, failIfNotReady: true }),
    };

    // Cancel the open stream from the client side.
    const quiet = open.quiet();
    open.cancel();
    const cancelled = await nextResponse(open);
    client.close();
    return { height, tip, count: txIds.length, answers, live, asked, refusals, quiet, cancelled };
}

/** Fetches the current configuration through the last-config index in the newest block. */
async function newestConfig(client, context) {
    const { blocks: [newest] } = await wire.fetch(client, context, { start: 'newest', stop: 'newest' });
    const number = wire.inspectBlock(newest).lastConfig ?? 0;
    const { blocks: [block] } = await wire.fetch(client, context, { start: number, stop: number });
    const envelope = common.Envelope.deserializeBinary(block.getData().getDataList_asU8()[0]);
    const payload = common.Payload.deserializeBinary(envelope.getPayload_asU8());
    const config = common.ConfigEnvelope.deserializeBinary(payload.getData_asU8()).getConfig();
    return { number, config };
}

/** Extracts the configuration values that the test checks. */
function summarise({ number, config }) {
    const root = config.getChannelGroup();
    const ordering = root.getGroupsMap().get('Orderer');
    const value = (group, name) => group.getValuesMap().get(name).getValue_asU8();
    const kind = messages.ConsensusType.deserializeBinary(value(ordering, 'ConsensusType'));
    const metadata = messages.etcdraft.ConfigMetadata.deserializeBinary(kind.getMetadata_asU8());
    const size = messages.BatchSize.deserializeBinary(value(ordering, 'BatchSize'));
    return {
        block: number,
        sequence: config.getSequence(),
        consensusType: kind.getType(),
        consenters: metadata.getConsentersList().map((consenter) => `${consenter.getHost()}:${consenter.getPort()}`),
        maxMessageCount: size.getMaxMessageCount(),
        batchTimeout: messages.BatchTimeout.deserializeBinary(value(ordering, 'BatchTimeout')).getTimeout(),
        capabilities: common.Capabilities.deserializeBinary(value(root, 'Capabilities')).getCapabilitiesMap().toArray()
            .map(([name]) => name),
        organizations: root.getGroupsMap().get('Application').getGroupsMap().toArray().map(([name]) => name),
    };
}

/** Builds a signed configuration update that changes the batch size. */
function batchSizeUpdate(context, config, maxMessageCount) {
    const ordering = config.getChannelGroup().getGroupsMap().get('Orderer');
    const current = ordering.getValuesMap().get('BatchSize');
    const size = messages.BatchSize.deserializeBinary(current.getValue_asU8());
    size.setMaxMessageCount(maxMessageCount);
    const value = new common.ConfigValue();
    value.setVersion(current.getVersion() + 1);
    value.setModPolicy(current.getModPolicy());
    value.setValue(size.serializeBinary());
    const group = (values) => {
        const inner = new common.ConfigGroup();
        inner.setVersion(ordering.getVersion());
        if (values) inner.getValuesMap().set('BatchSize', value);
        const outer = new common.ConfigGroup();
        outer.setVersion(config.getChannelGroup().getVersion());
        outer.getGroupsMap().set('Orderer', inner);
        return outer;
    };
    const update = new common.ConfigUpdate();
    update.setChannelId(context.channel);
    update.setReadSet(group(false));
    update.setWriteSet(group(true));
    const proposal = new common.ConfigUpdateEnvelope();
    proposal.setConfigUpdate(update.serializeBinary());
    const header = new common.SignatureHeader();
    header.setCreator(context.ordererAdmin.creator);
    header.setNonce(crypto.randomBytes(24));
    const signature = new common.ConfigSignature();
    signature.setSignatureHeader(header.serializeBinary());
    signature.setSignature(context.ordererAdmin.sign(
        Buffer.concat([signature.getSignatureHeader_asU8(), proposal.getConfigUpdate_asU8()]),
    ));
    proposal.addSignatures(signature);
    return proposal.serializeBinary();
}

async function configuration(context) {
    const client = wire.client(context);
    await waitForLeader(context, client);
    const before = await newestConfig(client, context);
    const data = batchSizeUpdate(context, before.config, 7);
    const update = () => wire.envelope({
        type: HeaderType.CONFIG_UPDATE, channel: context.channel, signer: context.ordererAdmin, data,
        tlsHash: context.tlsHash,
    });
    const { blocks: [newest] } = await wire.fetch(client, context, { start: 'newest', stop: 'newest' });
    const next = newest.getHeader().getNumber() + 1;
    const sent = await broadcastOne(client, update());
    // Wait for the configuration block. A block of pending messages may precede it.
    const open = wire.wrapStream(client.deliver());
    open.send(wire.seek({
        channel: context.channel, signer: context.user, start: next, stop: 'forever', tlsHash: context.tlsHash,
    }));
    let made;
    let previous = newest;
    for (;;) {
        const block = (await open.next()).getBlock();
        made = wire.inspectBlock(block, previous);
        previous = block;
        if (made.transactions[0].type === 'CONFIG') break;
    }
    open.cancel();
    const report = {
        before: summarise(before),
        sent,
        made,
        after: summarise(await newestConfig(client, context)),
        repeated: await broadcastOne(client, update()),
    };
    client.close();
    return report;
}

/** Tests mutual TLS with a missing or untrusted certificate, and a missing or wrong TLS binding. */
async function bindings(context) {
    const known = wire.client(context);
    await waitForLeader(context, known);
    const bare = wire.client(context, {});
    const call = wire.wrapStream(bare.broadcast());
    call.send(message(context, 'nobody'));
    const withoutCertificate = await nextResponse(call);
    bare.close();
    const foreign = wire.client(context, context.untrustedTls);
    const other = wire.wrapStream(foreign.broadcast());
    other.send(message(context, 'non-member'));
    const foreignCertificate = await nextResponse(other);
    foreign.close();
    const request = { start: 0, stop: 0 };
    const report = {
        withoutCertificate,
        foreignCertificate,
        bound: await blockNumbers(known, context, request),
        unbound: await blockNumbers(known, context, { ...request, tlsHash: undefined }),
        wronglyBound: await blockNumbers(known, context, { ...request, tlsHash: wire.sha256('another certificate') }),
    };
    known.close();
    return report;
}

module.exports = { bindings, configuration, streams };
