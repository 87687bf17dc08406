'use strict';
// Calls the channel participation API with Node's https module, using osnadmin's requests.

const fs = require('node:fs');
const crypto = require('node:crypto');
const https = require('node:https');
const wire = require('./wire.js');

/** Sends one request. Resolves to `{ error }` if no complete response arrives. */
function sendRequest(context, method, path, { body, headers, tls = context.adminTls } = {}) {
    const [host, port] = context.settings.admin.split(':');
    return new Promise((resolve) => {
        const tlsOptions = { servername: 'localhost', ca: context.roots, cert: tls?.certificate, key: tls?.key };
        const options = { host, port, method, path, headers, ...tlsOptions, timeout: wire.TIMEOUT_MS, agent: false };
        const request = https.request(options, (response) => {
            let text = '';
            response.on('data', (part) => (text += part));
            response.on('end', () => resolve({
                status: response.statusCode,
                type: response.headers['content-type'] ?? null,
                protocol: response.socket.getProtocol?.() ?? null,
                body: text,
            }));
            response.on('error', (error) => resolve({ error: error.code ?? error.message }));
        });
        request.on('timeout', () => request.destroy(new Error('timeout')));
        request.on('error', (error) => resolve({ error: error.code ?? error.message }));
        request.end(body);
    });
}

/** Builds a multipart form with one file, as osnadmin does to post a block. */
function form(field, block) {
    const boundary = crypto.randomBytes(30).toString('hex');
    const head = `--${boundary}\r\nContent-Disposition: form-data; name="${field}"; filename="${field}"\r\n`
        + 'Content-Type: application/octet-stream\r\n\r\n';
    return {
        headers: { 'Content-Type': `multipart/form-data; boundary=${boundary}` },
        body: Buffer.concat([Buffer.from(head), block, Buffer.from(`\r\n--${boundary}--\r\n`)]),
    };
}

const CHANNELS = '/participation/v1/channels';

async function participation(context) {
    const block = fs.readFileSync(context.genesis);
    const sent = form('config-block', block);
    return {
        withoutCertificate: await sendRequest(context, 'GET', CHANNELS, { tls: null }),
        before: await sendRequest(context, 'GET', CHANNELS),
        wrongField: await sendRequest(context, 'POST', CHANNELS, form('block', block)),
        joined: await sendRequest(context, 'POST', CHANNELS, sent),
        again: await sendRequest(context, 'POST', CHANNELS, sent),
        list: await sendRequest(context, 'GET', CHANNELS),
        info: await sendRequest(context, 'GET', `${CHANNELS}/${context.channel}`),
        unknown: await sendRequest(context, 'GET', `${CHANNELS}/nosuchchannel`),
    };
}

async function remove(context) {
    const path = `${CHANNELS}/${context.channel}`;
    const removed = await sendRequest(context, 'DELETE', path);
    // Removal continues after the response. Further DELETE requests return 409 until it finishes.
    const deadline = Date.now() + wire.TIMEOUT_MS;
    let again;
    do again = await sendRequest(context, 'DELETE', path); while (again.status === 409 && Date.now() < deadline);
    return { removed, again, list: await sendRequest(context, 'GET', CHANNELS) };
}

module.exports = { participation, remove };
