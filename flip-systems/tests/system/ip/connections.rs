//! The connections that an address leaves behind, with the real kernel.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::channel;
use std::time::Duration;

use crate::support::net::hosts::lan;
use crate::support::net::*;

/// Returns both ends of a connection from an address of this host to itself.
fn connection(address: &str) -> [TcpStream; 2] {
    let listener = TcpListener::bind((address, 0)).unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    client.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    [client, listener.accept().unwrap().0]
}

/// The client's own end has the address, so no packet would ever tell it that the address has left.
#[test]
#[ignore = "system"]
fn a_client_on_the_old_holder_learns_that_the_address_has_left() {
    in_namespace(|| async {
        let [a, _b] = lan();
        a.open(&groups("v0", &[&[V4], &[V6]]));
        a.alive(0).unwrap();
        a.alive(1).unwrap();
        let (tell, told) = channel();
        a.run(move || tell.send([V4, V6].map(connection)).unwrap());
        let [[mut stays, mut peer], [mut goes, _other]] = told.recv().unwrap();
        // One is back at once, as when its definition has changed.
        a.down(0).unwrap();
        a.alive(0).unwrap();
        a.down(1).unwrap();
        assert_eq!(goes.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionAborted);
        peer.write_all(&[7]).unwrap();
        let mut heard = [0];
        stays.read_exact(&mut heard).unwrap();
        assert_eq!(heard, [7]);
    });
}
