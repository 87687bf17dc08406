/**
 * A client for the HTTP API of a Quorate node. Start with {@link quorate.client.Client}; {@link
 * quorate.client.Api} has the data types.
 */
package quorate.client;
