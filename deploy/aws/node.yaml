AWSTemplateFormatVersion: "2010-09-09"
Description: >-
  One Quorate node as two hot-warm instances in two zones, with a Network Load Balancer and
  Multi-AZ RDS for PostgreSQL. See docs/how-to/aws.md. This template has not run on AWS.

Parameters:
  VpcId:
    Type: AWS::EC2::VPC::Id
  PrivateSubnets:
    Description: Two subnets in different zones, with NAT, for the instances and the database
    Type: List<AWS::EC2::Subnet::Id>
  LoadBalancerSubnets:
    Description: One subnet in each of the same zones. They must be public for an internet-facing load balancer
    Type: List<AWS::EC2::Subnet::Id>
  LoadBalancerScheme:
    Type: String
    AllowedValues: [internal, internet-facing]
    Default: internal
  PeerCidr:
    Description: The addresses of the other members, the notaries and the network services, and this node's own
    Type: String
  ClientCidr:
    Description: The addresses that may use RPC, the HTTP API and the console
    Type: String
  AdminCidr:
    Description: The addresses that may use SSH and the operations port
    Type: String
  KeyName:
    Description: The SSH key of the user admin
    Type: AWS::EC2::KeyPair::KeyName
  ImageId:
    Description: An official image of Debian 12 or later
    Type: AWS::EC2::Image::Id
  InstanceType:
    Type: String
    Default: m7i.large
  DatabaseClass:
    Type: String
    Default: db.m7g.large
  PackageUrl:
    Description: The HTTPS address of quorate_VERSION_ARCH.deb. It appears in user data, so it cannot have credentials
    Type: String
    AllowedPattern: https://[A-Za-z0-9._~%+:/-]+
  PackageSha256:
    Description: The package's checksum from SHA256SUMS
    Type: String
    AllowedPattern: "[0-9a-f]{64}"
  NodeSecretArn:
    Description: The binary secret with a tar.gz file of node.conf and the node's keys
    Type: String
    AllowedPattern: arn:aws:secretsmanager:[A-Za-z0-9:/_+=.@-]+
  RestoredAdminSecretArn:
    Description: Only after a restore of the database, the secret in which RDS manages its administrator's password
    Type: String
    AllowedPattern: (arn:aws:secretsmanager:[A-Za-z0-9:/_+=.@!-]+)?
    Default: ""

Conditions:
  IsRestored: !Not [!Equals [!Ref RestoredAdminSecretArn, ""]]

Resources:
  LoadBalancerSecurityGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: Quorate load balancer
      VpcId: !Ref VpcId
      SecurityGroupIngress:
        - {Description: P2P, IpProtocol: tcp, FromPort: 10002, ToPort: 10002, CidrIp: !Ref PeerCidr}
        - {Description: RPC and web, IpProtocol: tcp, FromPort: 10003, ToPort: 10004, CidrIp: !Ref ClientCidr}

  InstanceSecurityGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: Quorate instances
      VpcId: !Ref VpcId
      SecurityGroupIngress:
        - {Description: Listeners, IpProtocol: tcp, FromPort: 10002, ToPort: 10004, SourceSecurityGroupId: !Ref LoadBalancerSecurityGroup}
        - {Description: Health checks, IpProtocol: tcp, FromPort: 10006, ToPort: 10006, SourceSecurityGroupId: !Ref LoadBalancerSecurityGroup}
        - {Description: Monitoring, IpProtocol: tcp, FromPort: 10006, ToPort: 10006, CidrIp: !Ref AdminCidr}
        - {Description: SSH, IpProtocol: tcp, FromPort: 22, ToPort: 22, CidrIp: !Ref AdminCidr}
      SecurityGroupEgress:
        - {Description: Peers choose their own ports, IpProtocol: tcp, FromPort: 1, ToPort: 65535, CidrIp: !Ref PeerCidr}
        - {Description: AWS APIs and packages, IpProtocol: tcp, FromPort: 443, ToPort: 443, CidrIp: 0.0.0.0/0}

  DatabaseSecurityGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: Quorate database
      VpcId: !Ref VpcId
      SecurityGroupIngress:
        - {Description: Instances, IpProtocol: tcp, FromPort: 5432, ToPort: 5432, SourceSecurityGroupId: !Ref InstanceSecurityGroup}

  # These two rules are separate resources, because groups cannot refer to each other.
  LoadBalancerToInstances:
    Type: AWS::EC2::SecurityGroupEgress
    Properties:
      GroupId: !Ref LoadBalancerSecurityGroup
      DestinationSecurityGroupId: !Ref InstanceSecurityGroup
      IpProtocol: tcp
      FromPort: 10002
      ToPort: 10006

  InstancesToDatabase:
    Type: AWS::EC2::SecurityGroupEgress
    Properties:
      GroupId: !Ref InstanceSecurityGroup
      DestinationSecurityGroupId: !Ref DatabaseSecurityGroup
      IpProtocol: tcp
      FromPort: 5432
      ToPort: 5432

  DatabaseSubnets:
    Type: AWS::RDS::DBSubnetGroup
    Properties:
      DBSubnetGroupDescription: Quorate database
      SubnetIds: !Ref PrivateSubnets

  DatabaseSettings:
    Type: AWS::RDS::DBParameterGroup
    Properties:
      Description: Quorate database
      Family: postgres18
      Parameters:
        rds.force_ssl: "1"
        synchronous_commit: "on"
        # The node's user does not own the tables, so it cannot vacuum them.
        autovacuum_naptime: "5"

  Database:
    Type: AWS::RDS::DBInstance
    DeletionPolicy: Snapshot
    UpdateReplacePolicy: Snapshot
    Properties:
      Engine: postgres
      EngineVersion: "18"
      DBInstanceClass: !Ref DatabaseClass
      DBName: quorate
      DBParameterGroupName: !Ref DatabaseSettings
      DBSubnetGroupName: !Ref DatabaseSubnets
      VPCSecurityGroups: [!Ref DatabaseSecurityGroup]
      PubliclyAccessible: false
      # A commit waits for the standby in the other zone, so a failover loses none.
      MultiAZ: true
      StorageType: gp3
      AllocatedStorage: "100"
      MaxAllocatedStorage: 1000
      StorageEncrypted: true
      MasterUsername: quorate_admin
      ManageMasterUserPassword: true
      BackupRetentionPeriod: 35
      CopyTagsToSnapshot: true
      DeleteAutomatedBackups: false
      DeletionProtection: true

  DatabasePassword:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: Delete
    UpdateReplacePolicy: Delete
    Properties:
      Description: The password of the database user quorate
      GenerateSecretString: {PasswordLength: 40, ExcludePunctuation: true}

  LoadBalancer:
    Type: AWS::ElasticLoadBalancingV2::LoadBalancer
    Properties:
      Type: network
      Scheme: !Ref LoadBalancerScheme
      Subnets: !Ref LoadBalancerSubnets
      SecurityGroups: [!Ref LoadBalancerSecurityGroup]
      LoadBalancerAttributes:
        # Only one zone has an active instance.
        - {Key: load_balancing.cross_zone.enabled, Value: "true"}

  P2pTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: !Ref VpcId
      Protocol: TCP
      Port: 10002
      HealthCheckProtocol: HTTPS
      HealthCheckPort: "10006"
      HealthCheckPath: /readyz
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 3
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      TargetGroupAttributes:
        - {Key: deregistration_delay.timeout_seconds, Value: "0"}
        - {Key: deregistration_delay.connection_termination.enabled, Value: "true"}
        # The node checks its own p2pAddress, and an instance cannot reach itself if its address is preserved.
        - {Key: preserve_client_ip.enabled, Value: "false"}

  RpcTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: !Ref VpcId
      Protocol: TCP
      Port: 10003
      HealthCheckProtocol: HTTPS
      HealthCheckPort: "10006"
      HealthCheckPath: /readyz
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 3
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      TargetGroupAttributes:
        - {Key: deregistration_delay.timeout_seconds, Value: "0"}
        - {Key: deregistration_delay.connection_termination.enabled, Value: "true"}

  WebTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: !Ref VpcId
      Protocol: TCP
      Port: 10004
      HealthCheckProtocol: HTTPS
      HealthCheckPort: "10006"
      HealthCheckPath: /readyz
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 3
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      TargetGroupAttributes:
        - {Key: deregistration_delay.timeout_seconds, Value: "0"}
        - {Key: deregistration_delay.connection_termination.enabled, Value: "true"}

  P2pListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: !Ref LoadBalancer
      Protocol: TCP
      Port: 10002
      DefaultActions: [{Type: forward, TargetGroupArn: !Ref P2pTargets}]

  RpcListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: !Ref LoadBalancer
      Protocol: TCP
      Port: 10003
      DefaultActions: [{Type: forward, TargetGroupArn: !Ref RpcTargets}]

  WebListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: !Ref LoadBalancer
      Protocol: TCP
      Port: 10004
      DefaultActions: [{Type: forward, TargetGroupArn: !Ref WebTargets}]

  InstanceRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Principal: {Service: ec2.amazonaws.com}, Action: "sts:AssumeRole"}
      Policies:
        - PolicyName: set-up-instance
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - Effect: Allow
                Action: secretsmanager:GetSecretValue
                Resource:
                  - !Ref NodeSecretArn
                  - !Ref DatabasePassword
                  - !If [IsRestored, !Ref RestoredAdminSecretArn, !GetAtt Database.MasterUserSecret.SecretArn]
              - Effect: Allow
                Action: cloudformation:SignalResource
                Resource: !Ref AWS::StackId

  InstanceProfile:
    Type: AWS::IAM::InstanceProfile
    Properties:
      Roles: [!Ref InstanceRole]

  Instances:
    Type: AWS::AutoScaling::AutoScalingGroup
    DependsOn: InstancesToDatabase
    CreationPolicy:
      ResourceSignal: {Count: 2, Timeout: PT20M}
    # One at a time, so that the other keeps serving. Auto Scaling does not know whether it has a running node.
    UpdatePolicy:
      AutoScalingRollingUpdate:
        MaxBatchSize: 1
        MinInstancesInService: 1
        WaitOnResourceSignals: true
        PauseTime: PT20M
        SuspendProcesses: [AZRebalance, HealthCheck, ReplaceUnhealthy]
    Properties:
      MinSize: "2"
      MaxSize: "2"
      VPCZoneIdentifier: !Ref PrivateSubnets
      TargetGroupARNs: [!Ref P2pTargets, !Ref RpcTargets, !Ref WebTargets]
      # Not ELB, which would replace every standby, and both instances after a quarantine.
      HealthCheckType: EC2
      LaunchTemplate:
        LaunchTemplateId: !Ref LaunchTemplate
        Version: !GetAtt LaunchTemplate.LatestVersionNumber

  LaunchTemplate:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref ImageId
        InstanceType: !Ref InstanceType
        KeyName: !Ref KeyName
        IamInstanceProfile: {Arn: !GetAtt InstanceProfile.Arn}
        SecurityGroupIds: [!Ref InstanceSecurityGroup]
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings:
          # The volume outlives its instance, because it has the audit log and the high-water mark.
          - {DeviceName: /dev/xvda, Ebs: {VolumeType: gp3, VolumeSize: 30, Encrypted: true, DeleteOnTermination: false}}
        UserData:
          Fn::Base64: !Sub |
            #!/bin/bash
            # Runs at the first boot, and is safe to run again. Its output is logged, and other users
            # can read command lines, so secrets pass only through files and pipes.
            set -euo pipefail
            export AWS_DEFAULT_REGION='${AWS::Region}' DEBIAN_FRONTEND=noninteractive
            base=/var/lib/quorate
            work=$(mktemp -d -p /run)
            cd "$work"

            finish() {
                local status=FAILURE imds=http://169.254.169.254/latest token
                [ "$1" != 0 ] || status=SUCCESS
                cd / && rm -rf "$work"
                token=$(curl -fsS -X PUT -H 'X-aws-ec2-metadata-token-ttl-seconds: 60' $imds/api/token)
                # CloudFormation rejects the signal unless it is creating or updating the stack.
                aws cloudformation signal-resource --stack-name '${AWS::StackName}' \
                    --logical-resource-id Instances --status $status \
                    --unique-id "$(curl -fsS -H @- $imds/meta-data/instance-id <<<"X-aws-ec2-metadata-token: $token")" || true
            }
            trap 'finish $?' EXIT
            retry() {
                for _ in {1..100}; do "$@" && return; sleep 3; done
                return 1
            }
            secret() { aws secretsmanager get-secret-value --secret-id "$1" --query "$2" --output text; }
            as_node() { runuser -u quorate -- env -C $base "$@"; }

            retry apt-get -q update
            retry apt-get -qy install --no-install-recommends awscli ca-certificates curl jq postgresql-client
            curl -fsSL --retry 5 -o quorate.deb '${PackageUrl}'
            sha256sum --check <<<'${PackageSha256}  quorate.deb'
            retry apt-get -qy install ./quorate.deb
            curl -fsS --retry 5 -o rds-ca.pem \
                'https://truststore.pki.rds.amazonaws.com/${AWS::Region}/${AWS::Region}-bundle.pem'
            install -m 0644 rds-ca.pem /etc/quorate
            umask 077

            # Only once, because the node renews its certificates in place. aws.conf is written last.
            secret '${DatabasePassword}' SecretString >node-password
            if [ ! -e $base/aws.conf ]; then
                secret '${NodeSecretArn}' SecretBinary | base64 -d | as_node tar -xz --no-overwrite-dir
                printf '\ninclude required("aws.conf")\n' | as_node tee -a node.conf >/dev/null
                as_node tee aws.conf.new >/dev/null <<END
            highAvailability.mode = hot-warm
            messagingServerAddress = "0.0.0.0:10002"
            rpcSettings { address = "0.0.0.0:10003", useSsl = true }
            webAddress = "0.0.0.0:10004"
            operations.address = "0.0.0.0:10006"
            database { schema = quorate, runMigration = false }
            dataSourceProperties.dataSource {
              url = "jdbc:postgresql://${Database.Endpoint.Address}:5432/quorate?sslmode=verify-full&sslrootcert=/etc/quorate/rds-ca.pem"
              user = quorate
              password = "$(<node-password)"
            }
            END
                as_node mv aws.conf.new aws.conf
            fi
            as_node quorate node validate-configuration >/dev/null

            # The administrator owns the tables, and the node's user can only read and write rows.
            admin_secret='${RestoredAdminSecretArn}'
            [ -n "$admin_secret" ] || admin_secret='${Database.MasterUserSecret.SecretArn}'
            secret "$admin_secret" SecretString | jq -r .password >admin-password
            cat >user.sql <<'END'
            -- Both instances may run this at the same time.
            DO 'BEGIN PERFORM pg_advisory_lock(1); END';
            SELECT 'CREATE ROLE quorate LOGIN' WHERE to_regrole('quorate') IS NULL \gexec
            CREATE SCHEMA IF NOT EXISTS quorate;
            GRANT USAGE ON SCHEMA quorate TO quorate;
            ALTER DEFAULT PRIVILEGES IN SCHEMA quorate GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO quorate;
            ALTER DEFAULT PRIVILEGES IN SCHEMA quorate GRANT USAGE, SELECT ON SEQUENCES TO quorate;
            -- This sends only a hash. Without a terminal, it reads the password twice from standard input.
            \password quorate
            END
            create_user() {
                cat node-password node-password | PGPASSWORD=$(<admin-password) setsid --wait psql -Xq -v ON_ERROR_STOP=1 -f user.sql \
                    'postgresql://quorate_admin@${Database.Endpoint.Address}/quorate?sslmode=verify-full&sslrootcert=/etc/quorate/rds-ca.pem'
            }
            retry create_user
            # Quorate rejects a second concurrent migration, and one that would break the running release.
            migrate() {
                as_node quorate database status >/dev/null || as_node bash -c \
                    'quorate database migrate --db-admin-user quorate_admin --db-admin-password-file <(cat)' <admin-password
            }
            retry migrate

            # Without the instance's role, the node cannot fetch the administrator's password.
            install -D -m 0644 /dev/stdin /etc/systemd/system/quorate-node.service.d/aws.conf <<END
            [Service]
            IPAddressDeny=169.254.169.254
            END
            systemctl daemon-reload
            systemctl enable --now quorate-node
            # A failure stops a rolling update before it replaces the other instance.
            retry curl -fsS --insecure 'https://localhost:10006/readyz?standby=ok'

Outputs:
  LoadBalancerName:
    Description: Point the host name in p2pAddress to this name
    Value: !GetAtt LoadBalancer.DNSName
  AutoScalingGroup:
    Value: !Ref Instances
