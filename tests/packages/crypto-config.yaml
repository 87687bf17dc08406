OrdererOrgs:
  - Name: Orderer
    Domain: example
    EnableNodeOUs: true
    Specs: [{Hostname: orderer, SANS: [127.0.0.1]}]
