//! The thread that handles all requests except those of the Peer service.
//!
//! Invariant: a slow request can never occupy a thread that sends or answers heartbeats. This
//! thread never gets real-time priority.

use std::io;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Body as _;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::Host;

/// The capacity of the job queue. Callers wait while it is full. The number of running jobs is
/// bounded by the limits on connections and calls.
const QUEUE_MAX: usize = 256;

/// A handle to the thread. The thread runs its jobs concurrently, as a runtime runs its tasks.
#[derive(Clone)]
pub(crate) struct ApiThread {
    jobs: mpsc::Sender<BoxFuture<'static, ()>>,
    stop: CancellationToken,
    ended: CancellationToken,
}

impl ApiThread {
    /// Starts the thread, which runs until [`stop`](Self::stop) is called or the last handle is
    /// dropped.
    pub(crate) fn start(host: &dyn Host) -> io::Result<Self> {
        let (jobs, mut queue) = mpsc::channel::<BoxFuture<'static, ()>>(QUEUE_MAX);
        let (stop, ended) = (CancellationToken::new(), CancellationToken::new());
        let (stopped, guard) = (stop.clone(), ended.clone().drop_guard());
        let queue = stream::poll_fn(move |context| queue.poll_recv(context));
        let all: BoxFuture<'static, ()> = Box::pin(queue.for_each_concurrent(None, |job| job));
        let work = async move {
            stopped.run_until_cancelled(all).await;
            drop(guard);
        };
        host.spawn_thread("api", Box::pin(work))?;
        Ok(Self { jobs, stop, ended })
    }

    /// Runs `work` on the thread, or returns `None` if the thread has stopped. Dropping the
    /// returned future cancels the work.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (mut done, result) = oneshot::channel();
        let job = async move {
            tokio::select! {
                biased;
                // The send fails only if the caller was cancelled.
                output = work => drop(done.send(output)),
                () = done.closed() => {}
            }
        };
        self.jobs.send(Box::pin(job)).await.ok()?;
        result.await.ok()
    }

    /// Returns a body whose frames are produced on the thread. tonic builds and encodes each
    /// message only when its frame is requested.
    pub(crate) fn produce(&self, body: Body) -> Body {
        // A gRPC error has no frames, and its headers must end the stream.
        if body.is_end_stream() {
            return body;
        }
        let frames = stream::unfold((self.clone(), body), |(thread, mut body)| async move {
            let next = async move { Some((body.frame().await?, body)) };
            let (frame, body) = thread.run(next).await??;
            Some((frame, (thread, body)))
        });
        Body::new(StreamBody::new(frames))
    }

    /// Cancels all jobs and waits until none runs. Call this before the runtime shuts down, because
    /// a job that polls a timer afterwards would panic.
    pub(crate) async fn stop(&self) {
        self.stop.cancel();
        self.ended.cancelled().await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use crate::host::Linux;

    /// The test's runtime is single-threaded, so the job would deadlock if it ran there.
    #[tokio::test]
    async fn a_job_that_never_yields_does_not_delay_the_runtime() {
        let thread = ApiThread::start(&Linux).unwrap();
        let (started, has_started) = oneshot::channel();
        let (release, released) = std::sync::mpsc::channel();
        let job = thread.run(async move {
            started.send(()).unwrap();
            released.recv_timeout(std::time::Duration::from_secs(60))
        });
        let heartbeat = async {
            has_started.await.unwrap();
            release.send(7).unwrap();
        };
        assert_eq!(tokio::join!(job, heartbeat).0, Some(Ok(7)));
        thread.stop().await;
        assert_eq!(thread.run(async {}).await, None);
    }

    #[tokio::test]
    async fn a_waiting_job_lets_others_run_and_ends_with_its_caller() {
        let thread = ApiThread::start(&Linux).unwrap();
        let (held, dropped) = oneshot::channel::<()>();
        let waiting = thread.run(async move {
            let _held = held;
            pending::<()>().await;
        });
        tokio::select! {
            biased;
            _ = waiting => panic!("this job never ends"),
            other = thread.run(async { 1 }) => assert_eq!(other, Some(1)),
        }
        assert!(dropped.await.is_err());
        thread.stop().await;
    }
}
