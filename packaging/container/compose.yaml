# One ATM, witness or server. Every host runs this file. See docs/how-to/container.md.
services:
  atmd:
    image: ${ATM_IMAGE:-localhost/atm}
    container_name: atmd
    restart: unless-stopped
    # A stop switches over first, and waits for the Notify programs.
    stop_grace_period: 75s
    network_mode: host
    # `Track process` needs to see the host's processes. Otherwise, remove this line.
    pid: host
    # Only the first start uses these.
    environment:
      ATM_INIT: ${ATM_INIT:-}
      ATM_JOIN: ${ATM_JOIN:-}
      ATM_TOKEN: ${ATM_TOKEN:-}
    volumes:
      - ./clusterserver:/etc/clusterserver
      - data:/var/lib/atmd
      - keys:/var/lib/atmd-keys
    devices:
      - /dev/net/tun:/dev/net/tun
    # The capabilities of atmd.service. The daemon keeps the first four.
    cap_drop: [ALL]
    cap_add: [NET_ADMIN, NET_RAW, NET_BIND_SERVICE, BPF, SYS_NICE, IPC_LOCK, CHOWN, SETUID, SETGID,
              KILL]
    security_opt:
      - no-new-privileges
      # atmd sets net.ipv4.conf of its own devices, so /proc/sys must be writable. podman may
      # ignore this line, and needs `unmask=/proc/sys` instead.
      - systempaths=unconfined
      # podman's own profile allows bpf(2) only with CAP_SYS_ADMIN, so there would be no fence.
      - seccomp=unconfined
    # Before Linux 5.11, BPF maps count as locked memory. On such a host, add:
    # ulimits: {memlock: -1}

volumes:
  data:
  keys:
