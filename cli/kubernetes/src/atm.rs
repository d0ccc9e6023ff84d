//! Calls the public API of the ATMs, and tries the next ATM when one fails.

use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use hyper_util::rt::TokioIo;
use prost::Message;
use proto::admin::v1::admin_service_client::AdminServiceClient;
use proto::admin::v1::{ChangePartRequest, GetPartRequest, GetPartResponse};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Response, Status};
use trust::Keys;

use crate::controller::{Failure, root_cause};

const DEFAULT_PORT: u16 = 7410;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Enough for thousands of services with 256 source ranges each.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The ATMs' limit for a request.
const REQUEST_BYTES_MAX: usize = 4 << 20;

type Client = AdminServiceClient<Channel>;

#[derive(Clone)]
pub(crate) struct Atm {
    /// The ATMs' endpoints, starting with the one in use. The list is never empty.
    endpoints: Vec<String>,
    key: PathBuf,
    client: Option<Client>,
}

impl Atm {
    /// Fails if the key file is unusable. The file is reread for each connection, so renewing the
    /// certificate does not require a restart.
    pub(crate) fn new(endpoints: Vec<String>, key: PathBuf) -> Result<Self, String> {
        read_key(&key)?;
        Ok(Self {
            endpoints,
            key,
            client: None,
        })
    }

    pub(crate) async fn read(&mut self, with_statuses: bool) -> Result<GetPartResponse, Failure> {
        let request = GetPartRequest {
            with_statuses,
            ..GetPartRequest::default()
        };
        self.call(async |mut client| client.get_part(request).await)
            .await
    }

    /// Returns the part's version after the change.
    pub(crate) async fn change(&mut self, request: ChangePartRequest) -> Result<u64, Failure> {
        if request.encoded_len() > REQUEST_BYTES_MAX {
            return Err(Failure::Refused("it is larger than 4 MiB".to_owned()));
        }
        let response = self.call(async |mut client| client.change_part(request).await);
        Ok(response.await?.version)
    }

    async fn call<T>(
        &mut self,
        call: impl AsyncFnOnce(Client) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let client = match self.connect().await {
            Ok(client) => client,
            Err(why) => return Err(self.turn_to_next(&why)),
        };
        match timeout(CALL_TIMEOUT, call(client)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) if status.code() == Code::Aborted => Err(Failure::Conflict),
            Ok(Err(status)) if is_refusal(&status) => {
                Err(Failure::Refused(status.message().to_owned()))
            }
            Ok(Err(status)) if std::error::Error::source(&status).is_none() => {
                Err(self.turn_to_next(status.message()))
            }
            Ok(Err(status)) => Err(self.turn_to_next(&root_cause(&status))),
            Err(_) => Err(self.turn_to_next(&format!("no response within {CALL_TIMEOUT:?}"))),
        }
    }

    async fn connect(&mut self) -> Result<Client, String> {
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }
        let (keys, address) = (read_key(&self.key)?, self.endpoints[0].clone());
        let connector = tower::service_fn(move |_: Uri| {
            let (keys, address) = (keys.clone(), address.clone());
            async move {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                let (_, encrypted) = keys.connect(stream).await?;
                Ok::<_, io::Error>(TokioIo::new(encrypted))
            }
        });
        let endpoint = Endpoint::from_static("http://atm");
        let channel = timeout(CONNECT_TIMEOUT, endpoint.connect_with_connector(connector))
            .await
            .map_err(|_| format!("no connection within {CONNECT_TIMEOUT:?}"))?
            .map_err(|error| root_cause(&error))?;
        let client = Client::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Ok(self.client.insert(client).clone())
    }

    fn turn_to_next(&mut self, why: &str) -> Failure {
        let failure = Failure::Unavailable(format!("ATM {}: {why}", self.endpoints[0]));
        self.client = None;
        self.endpoints.rotate_left(1);
        failure
    }
}

fn is_refusal(status: &Status) -> bool {
    [Code::InvalidArgument, Code::FailedPrecondition].contains(&status.code())
}

/// Does not check the file's mode, because a mounted Secret is readable by the pod's group.
fn read_key(path: &Path) -> Result<Keys, String> {
    let failed = |why: String| format!("the key {}: {why}", path.display());
    let text = fs::read_to_string(path).map_err(|error| failed(error.to_string()))?;
    Keys::from_pem(&text).map_err(|error| failed(error.to_string()))
}

/// Parses an endpoint, and returns it as `HOST:PORT`.
pub(crate) fn parse_endpoint(text: &str) -> Result<String, String> {
    let text = text.trim();
    if text.parse::<Ipv6Addr>().is_ok() {
        return Ok(format!("[{text}]:{DEFAULT_PORT}"));
    }
    match text.parse::<tonic::codegen::http::uri::Authority>() {
        Ok(authority) if authority.host() == text => Ok(format!("{text}:{DEFAULT_PORT}")),
        Ok(authority) if authority.port_u16().is_some() => Ok(text.to_owned()),
        Ok(_) | Err(_) => Err("write HOST or HOST:PORT, as in 10.1.0.1 or [fd00::1]:7410".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_host_and_perhaps_a_port() {
        for (text, endpoint) in [
            (" atm1", "atm1:7410"),
            ("10.1.0.1:7", "10.1.0.1:7"),
            ("fd00::1", "[fd00::1]:7410"),
            ("[fd00::1]", "[fd00::1]:7410"),
            ("[fd00::1]:7", "[fd00::1]:7"),
        ] {
            assert_eq!(parse_endpoint(text).unwrap(), endpoint);
        }
        for text in ["", "atm1 atm2", "https://atm1", "atm1:70000"] {
            assert!(parse_endpoint(text).is_err(), "{text}");
        }
    }
}
