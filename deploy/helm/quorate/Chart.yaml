apiVersion: v2
name: quorate
description: A Quorate ledger node, a notary cluster, or the network services
version: 1.0.0-rc.1
appVersion: 1.0.0-rc.1
# 1.30 is the first version that enables the `sleep` action of the preStop hook by default.
kubeVersion: ">=1.30.0-0"
