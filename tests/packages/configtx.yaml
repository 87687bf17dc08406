Profiles:
  Application:
    Capabilities: {V2_0: true}
    Policies: &Policies
      Readers: {Type: ImplicitMeta, Rule: ANY Readers}
      Writers: {Type: ImplicitMeta, Rule: ANY Writers}
      Admins: {Type: ImplicitMeta, Rule: ANY Admins}
    Application:
      Capabilities: {V2_0: true}
      Policies: *Policies
    Orderer: &Orderer
      OrdererType: etcdraft
      Capabilities: {V2_0: true}
      EtcdRaft:
        Consenters:
          - Host: 127.0.0.1
            Port: 7050
            ClientTLSCert: &tls crypto/ordererOrganizations/example/orderers/orderer.example/tls/server.crt
            ServerTLSCert: *tls
      Policies:
        <<: *Policies
        BlockValidation: {Type: ImplicitMeta, Rule: ANY Writers}
      Organizations:
        - Name: Orderer
          ID: OrdererMSP
          MSPDir: crypto/ordererOrganizations/example/msp
          OrdererEndpoints: [127.0.0.1:7050]
          Policies:
            Readers: {Type: Signature, Rule: OR('OrdererMSP.member')}
            Writers: {Type: Signature, Rule: OR('OrdererMSP.member')}
            Admins: {Type: Signature, Rule: OR('OrdererMSP.admin')}
  System:
    Capabilities: {V2_0: true}
    Policies: *Policies
    Orderer: *Orderer
    Consortiums:
      Members: {Organizations: []}
