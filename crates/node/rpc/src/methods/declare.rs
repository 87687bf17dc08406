//! The macro that expands the table of RPC methods, and the traits that it implements for each
//! entry.

use super::Call;
use crate::client::{Client, ClientError};
use crate::wire::Wire;

/// A request for an RPC method that has its own non-streaming gRPC method in `node.proto`.
pub trait GrpcCall: Call<Response: Wire<Self::ProtoResponse>> + Wire<Self::ProtoRequest> {
    /// The name of the gRPC method, as written in its `rpc` line in `node.proto`.
    const RPC: &'static str;
    /// The protobuf message that carries the request.
    type ProtoRequest: prost::Message + Default + 'static;
    /// The protobuf message that carries the response.
    type ProtoResponse: prost::Message + Default + 'static;

    /// Sends this request to the node through `client`, and returns the response.
    fn send(
        self,
        client: &Client,
    ) -> impl Future<Output = Result<Self::Response, ClientError>> + Send;
}

/// A visitor that [`visit_all`](super::visit_all) calls with the request type of each RPC method.
pub trait Visitor {
    /// Called once for every RPC method. `C` is the method's request type.
    fn visit<C: Call>(&mut self) {}

    /// Called for each RPC method whose gRPC binding is generated, rather than written by hand.
    fn visit_grpc<C: GrpcCall>(&mut self) {}
}

/// Generates the types and functions of all RPC methods from the table in the parent module.
macro_rules! methods {
    ($(
        $(#[doc = $doc:literal])*
        $Name:ident {
            call: $(#[$meta:meta])* fn $function:ident(
                $($(#[$field_meta:meta])* $field:ident: $Type:ty),* $(,)?
            ) -> $Response:ty,
            name: $name:literal,
            help: $help:literal,
            read_only: $read_only:literal,
            http: $Verb:ident $path:literal,
            grpc: $grpc:tt,
            policy: $policy:ident,
            $($key:ident: $value:expr,)*
        }
    )*) => {
        /// A method of the RPC API.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Method {
            $($(#[doc = $doc])* $Name,)*
        }

        /// Every RPC method with its properties, in the order of the enum.
        static METHODS: &[(Method, MethodSpec)] = &[$((
            Method::$Name,
            MethodSpec {
                $($key: $value,)*
                ..MethodSpec::new($name, $help, $read_only, HttpVerb::$Verb, $path)
            },
        )),*];

        /// The RPC methods as a node implements them. `Caller` identifies the user.
        ///
        /// Permissions, arguments and concurrency limits have already been checked when a function
        /// is called. A client may disconnect at any time, so a future may be dropped at any await
        /// point. The operation must then take effect either completely or not at all.
        #[tonic::async_trait]
        pub trait Operations<Caller: Sync + 'static>: Send + Sync {
            /// Returns the `Operations` to delegate `method` to if this implementation does not
            /// override it. The default returns an `UNIMPLEMENTED` error.
            fn fallback(&self, method: Method) -> RpcResult<&dyn Operations<Caller>> {
                let message = format!("this node does not implement {method}");
                Err(RpcError::new(ErrorCode::Unimplemented, message))
            }

            $(
                $(#[doc = $doc])*
                async fn $function(
                    &self,
                    caller: &Caller,
                    $($field: $Type),*
                ) -> RpcResult<$Response> {
                    self.fallback(Method::$Name)?.$function(caller, $($field),*).await
                }
            )*
        }

        /// Runs `visitor` for each of [`Method::all`], in declaration order.
        pub fn visit_all(visitor: &mut impl Visitor) {
            $(
                if !Method::$Name.spec().local_only {
                    visitor.visit::<$Name>();
                    grpc_binding!(visit visitor, $Name, $grpc);
                }
            )*
        }

        /// Runs `visitor` for each method that only the control socket serves.
        pub fn visit_local_only(visitor: &mut impl Visitor) {
            $(
                if Method::$Name.spec().local_only {
                    visitor.visit::<$Name>();
                }
            )*
        }

        $(
            $(#[doc = $doc])*
            #[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
            #[serde(rename_all = "camelCase", deny_unknown_fields)]
            #[allow(missing_docs)]
            $(#[$meta])*
            pub struct $Name {
                $($(#[$field_meta])* pub $field: $Type,)*
            }

            impl Signature for $Name {
                const METHOD: Method = Method::$Name;
                const FIELD_COUNT: usize = <[&str]>::len(&[$(stringify!($field)),*]);
                type Response = $Response;

                fn execute<'a, Caller: Sync + 'static>(
                    self,
                    node: &'a dyn Operations<Caller>,
                    caller: &'a Caller,
                ) -> BoxFuture<'a, RpcResult<$Response>> {
                    node.$function(caller, $(self.$field),*)
                }
            }

            policy!($Name, $policy);
            grpc_binding!(
                $grpc, $(#[doc = $doc])* $Name: fn $function($($field: $Type),*) -> $Response
            );
        )*
    };
}

/// Expands the `policy` key of an RPC method's entry: default or hand-written access rules.
macro_rules! policy {
    ($Name:ident, custom) => {};
    ($Name:ident, default) => {
        impl Call for $Name {}
    };
}

/// Expands the `grpc` key of an RPC method's entry to a client function and a request conversion.
macro_rules! grpc_binding {
    (visit $visitor:ident, $Name:ident, custom) => {};
    (visit $visitor:ident, $Name:ident, none) => {};
    (visit $visitor:ident, $Name:ident, $grpc:tt) => {
        $visitor.visit_grpc::<$Name>()
    };
    (custom, $($signature:tt)*) => {};
    (none, $($signature:tt)*) => {};
    (
        { $Rpc:ident($Request:ident $({ $($fields:tt)* })?) -> $Reply:ident },
        $(#[$doc:meta])* $Name:ident: fn $function:ident($($field:ident: $Type:ty),*)
            -> $Response:ty
    ) => {
        $(message!($Name => $Request { $($fields)* });)?

        impl Client {
            $(#[$doc])*
            pub async fn $function(&self, $($field: $Type),*) -> Result<$Response, ClientError> {
                let request: proto::$Request = $Name { $($field),* }.into_proto();
                let path = concat!("/quorate.rpc.v1.NodeRpc/", stringify!($Rpc));
                let call = Method::$Name.call_spec(self);
                let response = self.call_encoded(call, path, prost::Message::encode_to_vec(&request));
                crate::client::decode_response::<proto::$Reply, _>(call, response.await?)
            }
        }

        impl GrpcCall for $Name {
            const RPC: &'static str = stringify!($Rpc);
            type ProtoRequest = proto::$Request;
            type ProtoResponse = proto::$Reply;

            async fn send(self, client: &Client) -> Result<$Response, ClientError> {
                client.$function($(self.$field),*).await
            }
        }
    };
}

pub(super) use {grpc_binding, methods, policy};
