'use strict';
// A minimal orderer client built on @hyperledger/fabric-protos, @grpc/grpc-js and Node's crypto. It
// shares no code with Quorate, so it detects errors common to Quorate's encoders and decoders. It
// verifies block hashes and signatures itself, because the SDKs do not.

const crypto = require('node:crypto');
const fs = require('node:fs');
const path = require('node:path');
const grpc = require('@grpc/grpc-js');
const { common, msp, orderer } = require('@hyperledger/fabric-protos');
const { Timestamp } = require('google-protobuf/google/protobuf/timestamp_pb.js');

/** Response timeout in milliseconds. */
const TIMEOUT_MS = 20_000;

const sha256 = (...parts) => parts.reduce((hash, part) => hash.update(part), crypto.createHash('sha256')).digest();
const bytes = (array) => Buffer.from(array);
const nameOf = (names, value) => Object.keys(names).find((name) => names[name] === value) ?? value;
const statusName = (status) => nameOf(common.Status, status);
const onlyFile = (dir, name) => path.join(name, fs.readdirSync(path.join(dir, name))[0]);

/**
 * Loads a signing identity from an MSP directory, or from a directory with cert.pem and key.pem.
 */
function identity(mspid, dir) {
    const flat = fs.existsSync(path.join(dir, 'cert.pem'));
    const of = (flatName, name) => fs.readFileSync(path.join(dir, flat ? flatName : onlyFile(dir, name)));
    const certificate = of('cert.pem', 'signcerts');
    const key = of('key.pem', 'keystore');
    const creator = new msp.SerializedIdentity();
    creator.setMspid(mspid);
    creator.setIdBytes(certificate);
    return {
        mspid,
        certificate: certificate.toString(),
        key: key.toString(),
        creator: bytes(creator.serializeBinary()),
        sign: (message) => lowS(crypto.sign('sha256', message, { key, dsaEncoding: 'ieee-p1363' })),
    };
}

const P256_ORDER = BigInt('0xffffffff00000000ffffffffffffffffbce6faada7179e84f3b9cac2fc632551');

/** Normalises a signature to low-S form, which Fabric requires, and encodes it as DER. */
function lowS(signature) {
    const r = signature.subarray(0, 32);
    let s = BigInt('0x' + signature.subarray(32).toString('hex'));
    if (s > P256_ORDER / 2n) s = P256_ORDER - s;
    return der(0x30, Buffer.concat([derInteger(BigInt('0x' + r.toString('hex'))), derInteger(s)]));
}

function der(tag, content) {
    const length = content.length < 128 ? [content.length] : [0x81, content.length];
    return Buffer.concat([Buffer.from([tag, ...length]), content]);
}

function derInteger(value) {
    let hex = value.toString(16);
    if (hex.length % 2) hex = '0' + hex;
    if (parseInt(hex.slice(0, 2), 16) >= 0x80) hex = '00' + hex;
    return der(0x02, Buffer.from(hex, 'hex'));
}

/** Builds an envelope signed by `signer`. `tlsHash` binds it to a TLS client certificate. */
function envelope({ type, channel, signer, data, tlsHash, txId }) {
    const channelHeader = new common.ChannelHeader();
    channelHeader.setType(type);
    channelHeader.setChannelId(channel);
    channelHeader.setTimestamp(Timestamp.fromDate(new Date()));
    if (txId) channelHeader.setTxId(txId);
    if (tlsHash) channelHeader.setTlsCertHash(tlsHash);
    const signatureHeader = new common.SignatureHeader();
    signatureHeader.setCreator(signer.creator);
    signatureHeader.setNonce(crypto.randomBytes(24));
    const header = new common.Header();
    header.setChannelHeader(channelHeader.serializeBinary());
    header.setSignatureHeader(signatureHeader.serializeBinary());
    const payload = new common.Payload();
    payload.setHeader(header);
    payload.setData(data);
    const signed = new common.Envelope();
    signed.setPayload(payload.serializeBinary());
    signed.setSignature(signer.sign(signed.getPayload()));
    return signed;
}

function seekPosition(where) {
    const position = new orderer.SeekPosition();
    if (where === 'oldest') position.setOldest(new orderer.SeekOldest());
    else if (where === 'newest') position.setNewest(new orderer.SeekNewest());
    else if (where === 'next') position.setNextCommit(new orderer.SeekNextCommit());
    else {
        const specified = new orderer.SeekSpecified();
        specified.setNumber(where === 'forever' ? Number.MAX_SAFE_INTEGER : where);
        position.setSpecified(specified);
    }
    return position;
}

/**
 * Builds a seek request. `start` and `stop` are a block number, 'oldest', 'newest', 'next' or
 * 'forever'.
 */
function seek({ channel, signer, start, stop, failIfNotReady, tlsHash }) {
    const info = new orderer.SeekInfo();
    info.setStart(seekPosition(start));
    info.setStop(seekPosition(stop));
    const behaviors = orderer.SeekInfo.SeekBehavior;
    info.setBehavior(failIfNotReady ? behaviors.FAIL_IF_NOT_READY : behaviors.BLOCK_UNTIL_READY);
    const type = common.HeaderType.DELIVER_SEEK_INFO;
    return envelope({ type, channel, signer, data: info.serializeBinary(), tlsHash });
}

/** Creates a gRPC client. `tls` holds the client certificate and key, or is empty. */
function client(context, tls = context.tls) {
    const credentials = grpc.credentials.createSsl(context.roots, tls.key ?? null, tls.certificate ?? null);
    return new orderer.AtomicBroadcastClient(context.settings.orderer, credentials, {
        'grpc.ssl_target_name_override': 'localhost',
        'grpc.max_receive_message_length': 100 << 20,
    });
}

/**
 * Wraps a stream for reading one response at a time. `next` returns null when the stream ends
 * normally, and throws the gRPC error otherwise.
 */
function wrapStream(stream) {
    const arrived = [];
    let waiting = null;
    const put = (item) => {
        if (waiting) {
            waiting(item);
            waiting = null;
        } else arrived.push(item);
    };
    stream.on('data', (response) => put({ response }));
    stream.on('error', (error) => put({ error }));
    stream.on('end', () => put({ response: null }));
    return {
        send: (message) => stream.write(message),
        finish: () => stream.end(),
        cancel: () => stream.cancel(),
        async next(timeout = TIMEOUT_MS) {
            let timer;
            const expired = new Promise((_, reject) => {
                timer = setTimeout(() => reject(new Error(`no response within ${timeout} ms`)), timeout);
            });
            const item = arrived.length
                ? arrived.shift()
                : await Promise.race([new Promise((resolve) => (waiting = resolve)), expired]);
            clearTimeout(timer);
            if (item.error) throw item.error;
            return item.response;
        },
        /** Returns true if no unread response is buffered. */
        quiet: () => arrived.length === 0,
    };
}

/**
 * Reads Deliver responses until a status or the end of the stream. Returns `{ blocks, status }`.
 */
async function blocksUntilStatus(call) {
    const blocks = [];
    for (;;) {
        const response = await call.next();
        if (response === null) return { blocks, status: null };
        if (response.hasBlock()) blocks.push(response.getBlock());
        else return { blocks, status: statusName(response.getStatus()) };
    }
}

/**
 * Fetches blocks on a new stream. `request` gives the range and may override signer and channel.
 */
async function fetch(orderer, context, request) {
    const call = wrapStream(orderer.deliver());
    call.send(seek({ channel: context.channel, signer: context.user, tlsHash: context.tlsHash, ...request }));
    const response = await blocksUntilStatus(call);
    call.finish();
    return response;
}

/** Returns the ASN.1 encoding of a block header. Its SHA-256 is the block hash. */
function headerBytes(header) {
    return der(0x30, Buffer.concat([
        derInteger(BigInt(header.getNumber())),
        der(0x04, bytes(header.getPreviousHash_asU8())),
        der(0x04, bytes(header.getDataHash_asU8())),
    ]));
}

/** Summarises a block and verifies its hashes and signatures offline. */
function inspectBlock(block, previous) {
    const header = block.getHeader();
    const data = block.getData().getDataList_asU8();
    const metadata = block.getMetadata().getMetadataList_asU8();
    const signed = common.Metadata.deserializeBinary(metadata[common.BlockMetadataIndex.SIGNATURES]);
    const signers = signed.getSignaturesList().map((signature) => {
        const signatureHeader = common.SignatureHeader.deserializeBinary(signature.getSignatureHeader_asU8());
        const creator = msp.SerializedIdentity.deserializeBinary(signatureHeader.getCreator_asU8());
        const certificate = new crypto.X509Certificate(bytes(creator.getIdBytes_asU8()));
        const proof = signature.getSignature_asU8();
        const message = [signed.getValue_asU8(), signature.getSignatureHeader_asU8(), headerBytes(header)];
        return {
            mspid: creator.getMspid(),
            subject: certificate.subject.split('\n').at(-1),
            verifies: crypto.verify('sha256', Buffer.concat(message), certificate.publicKey, proof),
        };
    });
    const value = signed.getValue_asU8();
    const lastConfig = common.OrdererBlockMetadata.deserializeBinary(value).getLastConfig()?.getIndex() ?? null;
    const transactions = data.map((item) => {
        const payload = common.Payload.deserializeBinary(common.Envelope.deserializeBinary(item).getPayload_asU8());
        const channelHeader = common.ChannelHeader.deserializeBinary(payload.getHeader().getChannelHeader_asU8());
        return {
            type: nameOf(common.HeaderType, channelHeader.getType()), channel: channelHeader.getChannelId(), txId: channelHeader.getTxId(),
        };
    });
    const chained = () => sha256(headerBytes(previous.getHeader())).equals(bytes(header.getPreviousHash_asU8()));
    return {
        number: header.getNumber(),
        dataHash: sha256(...data).equals(bytes(header.getDataHash_asU8())),
        previousHash: previous ? chained() : null,
        signers,
        lastConfig,
        transactions,
    };
}

module.exports = {
    TIMEOUT_MS, blocksUntilStatus, client, wrapStream, envelope, inspectBlock, fetch, identity, seek, sha256, statusName,
};
