apiVersion: v2
name: quorate
description: A Quorate ledger node, a notary cluster, or the network services
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.32.0-0"
