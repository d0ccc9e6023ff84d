//! Lets a browser on this machine reach a console inside the lab.

use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use super::Screen;
use crate::cluster::{Cluster, ClusterError, OPEN_MAX};
use crate::lab::{LabError, connector};

/// Keeps traffic flowing and forwards a loopback port to a backup's console.
pub(super) fn offer_console(cluster: &Cluster, screen: &mut Screen) -> Result<(), ClusterError> {
    let (lab, (active, _)) = (cluster.lab(), cluster.active()?);
    let backup = cluster.others(&active).remove(0);
    let _traffic = cluster.lines(20)?;
    let listener = TcpListener::bind("127.0.0.1:0")
        .and_then(|listener| Ok((listener.local_addr()?, listener)));
    let (here, listener) = listener.map_err(LabError::io("listen on the loopback"))?;
    let opened: serde_json::Value = cluster.atmctl(&backup, &["console"])?.json()?;
    let ticket = opened["link"]
        .as_str()
        .and_then(|link| link.rsplit('/').next())
        .unwrap_or_default();
    let (program, dir) = (std::env::args().next().unwrap_or_default(), lab.dir());
    screen.line(&format!(
        "\nThe cluster stays up until Ctrl-C. If this runs as root, its console is at\n  \
         https://{here}/{ticket}\nTo watch a failover:\n  {program} fault --dir {} kill {active}",
        dir.display()
    ));
    let client = lab.host("client")?;
    let connect = connector(
        client.namespace(),
        (lab.host(&backup)?.address(), 910).into(),
        OPEN_MAX,
    );
    for browser in listener.incoming().map_while(Result::ok).map(Arc::new) {
        if let Ok(console) = connect().map(Arc::new) {
            pass(Arc::clone(&browser), Arc::clone(&console));
            pass(console, browser);
        }
    }
    Ok(())
}

fn pass(from: Arc<TcpStream>, to: Arc<TcpStream>) {
    thread::spawn(move || {
        let _either_has_left = io::copy(&mut &*from, &mut &*to);
        to.shutdown(Shutdown::Both)
    });
}
