//! Applies configuration updates: checks what a CONFIG_UPDATE may change and who must have signed
//! it.
//!
//! An update lists the elements that it depends on (the read set) and the elements that it writes
//! (the write set). The elements whose version it increments form its delta. For each element of
//! the delta, the update's signatures must satisfy the mod policy of the *current* element. The
//! sender of the envelope is not checked here. Start with [`ChannelConfig::propose_update`].

use std::collections::BTreeSet;
use std::fmt;

use super::elements::{Element, Elements, Entry, assemble, check_name, elements};
use super::error::{Context, decode, reject};
use super::{ChannelConfig, ConfigError, ParsedConfig};
use crate::envelope::{EnvelopeError, EnvelopeParts, RawEnvelope, signature_header};
use crate::msp::{SignError, Signer};
use crate::policy::{Policy, SignedData, verified_identities};
use crate::proto::common::{
    Config, ConfigEnvelope, ConfigSignature, ConfigUpdate, ConfigUpdateEnvelope, HeaderType,
    SignatureHeader,
};

/// An authorised configuration update and the configuration that results from it.
pub struct ProposedUpdate {
    /// The `ConfigEnvelope` for the CONFIG message that is ordered to commit the configuration
    /// update.
    pub envelope: ConfigEnvelope,
    /// The validated configuration that takes effect when the update is committed.
    pub next: ChannelConfig,
    /// The decoded `ConfigUpdate` that the client submitted to change the channel's configuration.
    pub update: ConfigUpdate,
}

/// Shows only the channel and sequence number of the next configuration, because configurations are
/// large.
impl fmt::Debug for ProposedUpdate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProposedUpdate").field("next", &self.next).finish_non_exhaustive()
    }
}

impl ChannelConfig {
    /// Validates a CONFIG_UPDATE envelope and computes the resulting configuration. The update must
    /// be authorised, and the result must be valid and allowed to replace this configuration.
    ///
    /// The caller must also check the envelope's own signature, the consenter set
    /// ([`check_change`](super::raft_config::check_change)) and the maintenance mode rules
    /// ([`ChannelConfig::check_maintenance`]).
    ///
    /// # Errors
    /// Returns an error if the update is rejected. The message omits Fabric's prefix
    /// `error applying config update to existing channel …`.
    pub fn propose_update(&self, envelope: &RawEnvelope) -> Result<ProposedUpdate, ConfigError> {
        let applied = self.apply_update(envelope)?;
        let next = ParsedConfig::new(self.channel_id(), applied.config.clone())?
            .into_supported()
            .context("config update is not compatible")?;
        self.check_successor(&next)?;
        Ok(applied.into_proposed(envelope, next))
    }

    /// Checks that the configuration in a CONFIG message is the result of applying that message's
    /// own update to this configuration.
    ///
    /// # Errors
    /// Returns an error if the update is rejected or results in a different configuration.
    pub fn validate(&self, envelope: &ConfigEnvelope) -> Result<(), ConfigError> {
        let Some(config) = &envelope.config else {
            return reject("config envelope has nil config");
        };
        let next_sequence = self.sequence().checked_add(1);
        if next_sequence != Some(config.sequence) {
            return reject(format!(
                "config currently at sequence {}, cannot validate config at sequence {}",
                self.sequence(),
                config.sequence
            ));
        }
        let Some(last_update) = &envelope.last_update else {
            return reject("config envelope has no last update to validate against");
        };
        let signed = parse_signed_update(&RawEnvelope::from(last_update))?;
        let update: ConfigUpdate = decode(&signed.config_update)?;
        let next = assemble(&self.authorise(&signed, &update)?)?;
        if config.channel_group.as_ref() != Some(&next) {
            return reject("ConfigEnvelope LastUpdate did not produce the supplied config result");
        }
        Ok(())
    }

    /// Returns whether an update is in effect, that is, whether this configuration contains every
    /// element exactly as the update wrote it. Returns `false` if a later update has changed one of
    /// those elements.
    ///
    /// # Errors
    /// Returns an error if the update cannot be decoded.
    pub fn is_update_applied(&self, signed: &ConfigUpdateEnvelope) -> Result<bool, ConfigError> {
        let update: ConfigUpdate = decode(&signed.config_update)?;
        let current = elements(self.proto().channel_group.as_ref())?;
        let read_set = elements(update.read_set.as_ref())?;
        let write_set = elements(update.write_set.as_ref())?;
        let is_applied = written_elements(&read_set, &write_set).all(|(key, written)| {
            let existing = current.get(key);
            existing.is_some_and(|existing| existing.element.is_same_as(written.element))
        });
        Ok(is_applied)
    }

    /// Authorises an update and computes the next configuration, without validating that
    /// configuration.
    pub(super) fn apply_update(
        &self,
        envelope: &RawEnvelope,
    ) -> Result<AppliedUpdate, ConfigError> {
        let signed =
            parse_signed_update(envelope).context("error converting envelope to config update")?;
        let context = "error authorizing update";
        let update: ConfigUpdate = decode(&signed.config_update).context(context)?;
        let proposed = self.authorise(&signed, &update).context(context)?;
        Ok(AppliedUpdate { config: self.next_config(&proposed)?, update })
    }

    /// Assembles `elements` into a configuration with the next sequence number.
    pub(super) fn next_config(&self, elements: &Elements<'_>) -> Result<Config, ConfigError> {
        let channel_group =
            assemble(elements).context("could not turn configMap back to channelGroup")?;
        let sequence = self.sequence().checked_add(1).ok_or_else(|| {
            ConfigError::new("the config sequence number has reached its maximum")
        })?;
        Ok(Config { sequence, channel_group: Some(channel_group) })
    }

    /// Checks a configuration update's versions and signatures, and returns all groups, values and
    /// policies as they are after the update, including those that no group refers to any more.
    fn authorise<'a>(
        &'a self,
        signed: &ConfigUpdateEnvelope,
        update: &'a ConfigUpdate,
    ) -> Result<Elements<'a>, ConfigError> {
        self.update_elements(update, || {
            // The signatures are verified once, when the first policy needs them.
            let mut signatures = Some(signed_data(signed)?);
            let mut signers = Vec::new();
            Ok(move |key: &str, _: &str, policy: &Policy| {
                if let Some(signatures) = signatures.take() {
                    signers = verified_identities(self.membership(), signatures);
                }
                policy.evaluate_identities(&signers).map_err(|error| {
                    ConfigError::new(format!("policy for {key} not satisfied: {error}"))
                })
            })
        })
    }

    /// Checks that an update applies to this configuration and returns all configuration elements
    /// after it.
    ///
    /// `new_policy_checker` is called once the update has been decoded and its read set validated.
    /// The checker that it returns is called once for each policy that governs an existing element
    /// changed by the update, with the element's key, the policy's path and the policy.
    pub(super) fn update_elements<'a, Checker>(
        &'a self,
        update: &'a ConfigUpdate,
        new_policy_checker: impl FnOnce() -> Result<Checker, ConfigError>,
    ) -> Result<Elements<'a>, ConfigError>
    where
        Checker: FnMut(&str, &str, &Policy) -> Result<(), ConfigError>,
    {
        if update.channel_id != self.channel_id() {
            return reject(format!(
                "ConfigUpdate for channel '{}' but envelope for channel '{}'",
                update.channel_id,
                self.channel_id()
            ));
        }
        let mut current = elements(self.proto().channel_group.as_ref())?;
        let read_set = elements(update.read_set.as_ref()).context("error mapping ReadSet")?;
        check_read_set(&current, &read_set).context("error validating ReadSet")?;
        let write_set = elements(update.write_set.as_ref()).context("error mapping WriteSet")?;
        let delta: Vec<(&String, &Entry<'a>)> = written_elements(&read_set, &write_set).collect();
        self.check_delta(&current, &delta, new_policy_checker()?)
            .context("error validating DeltaSet")?;
        for (key, entry) in delta {
            current.insert(key.clone(), entry.clone());
        }
        if let Some(key) = write_set.keys().find(|key| !current.contains_key(*key)) {
            return reject(format!(
                "full config did not verify: writeset contained key {key} which did not appear in \
                 proposed config"
            ));
        }
        Ok(current)
    }

    fn check_delta(
        &self,
        current: &Elements<'_>,
        delta: &[(&String, &Entry<'_>)],
        mut check_policy: impl FnMut(&str, &str, &Policy) -> Result<(), ConfigError>,
    ) -> Result<(), ConfigError> {
        if delta.is_empty() {
            return reject("delta set was empty -- update would have no effect");
        }
        // Many elements share a policy, so each policy is checked only once.
        let mut checked_policies: BTreeSet<String> = BTreeSet::new();
        for (key, proposed) in delta {
            let version = proposed.element.version();
            check_mod_policy(proposed.element.mod_policy())
                .context(format_args!("invalid mod_policy for element {key}"))?;
            let Some(existing) = current.get(*key) else {
                if version != 0 {
                    return reject(format!(
                        "attempted to set key {key} to version {version}, but key does not exist"
                    ));
                }
                continue;
            };
            let current_version = existing.element.version();
            if current_version.checked_add(1) != Some(version) {
                return reject(format!(
                    "attempt to set key {key} to version {version}, but key is at version \
                     {current_version}"
                ));
            }
            let path = governing_policy(existing);
            if checked_policies.contains(&path) {
                continue;
            }
            let policy = self.policies().get(&path).ok_or_else(|| {
                let name = existing.element.mod_policy();
                ConfigError::new(format!("unexpected missing policy {name} for item {key}"))
            })?;
            check_policy(key, &path, &policy)?;
            checked_policies.insert(path);
        }
        Ok(())
    }
}

/// An authorised channel configuration update and the resulting configuration, which has not been
/// validated yet.
pub(super) struct AppliedUpdate {
    pub(super) update: ConfigUpdate,
    pub(super) config: Config,
}

impl AppliedUpdate {
    /// Combines the authorised update with `next`, its resulting configuration after validation.
    pub(super) fn into_proposed(
        self,
        envelope: &RawEnvelope,
        next: ChannelConfig,
    ) -> ProposedUpdate {
        ProposedUpdate {
            envelope: ConfigEnvelope {
                config: Some(self.config),
                last_update: Some(envelope.to_proto()),
            },
            next,
            update: self.update,
        }
    }
}

/// Creates one signature for a configuration update. An update needs as many signatures as its mod
/// policies require. `config_update` is the encoded `ConfigUpdate`. The signer must not have used
/// `nonce` before.
///
/// # Errors
/// Returns an error if the signer's key cannot be used.
pub fn sign_update(
    config_update: &[u8],
    nonce: &[u8],
    signer: &dyn Signer,
) -> Result<ConfigSignature, SignError> {
    let signature_header = signature_header(signer, nonce);
    let signature = signer.sign(&[&signature_header, config_update].concat())?;
    Ok(ConfigSignature { signature_header, signature })
}

/// Extracts the signed update from the envelope of a CONFIG_UPDATE message.
pub(super) fn parse_signed_update(
    envelope: &RawEnvelope,
) -> Result<ConfigUpdateEnvelope, ConfigError> {
    let parts = EnvelopeParts::parse(envelope).map_err(|error| match error {
        EnvelopeError::NoHeader => ConfigError::new("envelope must have a Header"),
        error => ConfigError::new(error.to_string()),
    })?;
    let found = parts.channel_header.header_type;
    if found != HeaderType::ConfigUpdate as i32 {
        let found = HeaderType::try_from(found)
            .map_or_else(|_| found.to_string(), |found| found.as_str_name().to_owned());
        return reject(format!("invalid type {found}, expected CONFIG_UPDATE"));
    }
    decode(&parts.data).context("error unmarshalling message for type CONFIG_UPDATE")
}

/// Returns the groups, values and policies that a configuration update changes. An element with the
/// same version in the write set and the read set is only referenced, not changed.
fn written_elements<'s, 'a>(
    read_set: &'s Elements<'a>,
    write_set: &'s Elements<'a>,
) -> impl Iterator<Item = (&'s String, &'s Entry<'a>)> {
    write_set.iter().filter(move |(key, proposed)| {
        read_set.get(*key).is_none_or(|read| read.element.version() != proposed.element.version())
    })
}

fn check_read_set(current: &Elements<'_>, read_set: &Elements<'_>) -> Result<(), ConfigError> {
    for (key, read) in read_set {
        let Some(existing) = current.get(key) else {
            return reject(format!(
                "existing config does not contain element for {key} but was in the read set"
            ));
        };
        let expected = read.element.version();
        let actual = existing.element.version();
        if expected != actual {
            return reject(format!(
                "proposed update requires that key {key} be at version {expected}, but it is \
                 currently at version {actual}"
            ));
        }
    }
    Ok(())
}

/// Returns the absolute path of the policy that must authorise changes to a configuration element.
fn governing_policy(entry: &Entry<'_>) -> String {
    let name = entry.element.mod_policy();
    if name.starts_with('/') {
        return name.to_owned();
    }
    let mut groups = entry.path.clone();
    // A group's mod policy is resolved in the group itself. That of a value or policy is resolved
    // in the enclosing group.
    if matches!(entry.element, Element::Group(_)) {
        groups.push(entry.name);
    }
    format!("/{}/{name}", groups.join("/"))
}

fn check_mod_policy(mod_policy: &str) -> Result<(), ConfigError> {
    if mod_policy.is_empty() {
        return reject("mod_policy not set");
    }
    let path = mod_policy.strip_prefix('/').unwrap_or(mod_policy);
    path.split('/').enumerate().try_for_each(|(index, name)| {
        check_name(name).context(format_args!("path element at {index} is invalid"))
    })
}

/// Returns each signature of an update with the bytes that it signs: its signature header followed
/// by the update. The items are built lazily, because together they can be a thousand times larger
/// than the message.
pub(super) fn signed_data(
    signed: &ConfigUpdateEnvelope,
) -> Result<impl Iterator<Item = SignedData>, ConfigError> {
    let headers = signed
        .signatures
        .iter()
        .map(|signature| decode(&signature.signature_header))
        .collect::<Result<Vec<SignatureHeader>, _>>()?;
    let signatures = signed.signatures.iter().zip(headers);
    Ok(signatures.map(|(signature, header)| SignedData {
        data: [&signature.signature_header[..], &signed.config_update].concat().into(),
        identity: header.creator.into(),
        signature: signature.signature.clone().into(),
    }))
}
