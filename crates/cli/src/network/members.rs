//! `quorate network members` and `revoke`.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Args;
use quorate_identity::{PartyName, UnixTime, X500Name};
use quorate_network_services::Registry;
use quorate_network_services::members::{self, Member};
use serde_json::{Value, json};

use super::{ServiceLocation, print_table};

#[derive(Args)]
pub(super) struct ListArguments {
    #[command(flatten)]
    location: ServiceLocation,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(super) struct RevokeArguments {
    #[command(flatten)]
    location: ServiceLocation,
    /// Legal name or organisation of the member or service identity
    name: PartyName,
    /// Revoke the member even if it provides a notary
    #[arg(long)]
    force: bool,
}

pub(super) async fn list(arguments: ListArguments) -> Result<ExitCode> {
    let command = async |registry: &Registry| {
        let members = members::list(registry).await?;
        let rows = Vec::from_iter(members.iter().map(|it| describe(it, registry)));
        if arguments.json {
            return crate::print_json(&rows);
        }
        print_table(&["name", "status", "published", "expires", "doorman"], &rows)
    };
    arguments.location.run(command).await
}

fn describe(member: &Member, registry: &Registry) -> Value {
    let request = &member.request;
    let node = member.node.as_ref();
    let path = member.certificates();
    let doorman = registry.signers().doorman().path().leaf();
    let is_current = path.map(|path| path.certificates().contains(doorman));
    json!({
        "name": request.name,
        "status": member.status(),
        "published": node.map(|(node, _)| UnixTime::from(node.published_at).to_string()),
        "expires": path.map(|path| path.expires_at().to_string()),
        "doorman": is_current.map(|it| if it { "current" } else { "former" }),
        "addresses": node.map(|(_, info)| &info.addresses),
        "platformVersion": node.map(|(_, info)| info.platform_version),
    })
}

/// Returns all certified names. Revoked ones count, so that a repeated command never selects another
/// member of the same organisation.
pub(super) async fn certified_names(registry: &Registry) -> Result<Vec<X500Name>> {
    Ok(members::list(registry).await?.into_iter().map(|it| it.request.name).collect())
}

pub(super) async fn revoke(arguments: RevokeArguments) -> Result<ExitCode> {
    let RevokeArguments { location, name, force } = arguments;
    let command = async |registry: &Registry| {
        let name = name.resolve(&certified_names(registry).await?)?;
        let revoked = members::revoke(registry, &name, force).await?;
        show!("Revoked {name} (certificates: {})", revoked.certificates);
        ensure!(
            revoked.without_crl == 0,
            "nodes still accept {} of them, because a retired doorman issued them; revoke that \
             doorman with `quorate network root revoke` and `quorate network publish`",
            revoked.without_crl
        );
        Ok(())
    };
    location.run(command).await
}
