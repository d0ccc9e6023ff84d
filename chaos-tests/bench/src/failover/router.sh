# Configures or runs one router of a pair. pair.rs sets the variables. Rank 0 is the preferred router.
cd "$dir"
case $action in
keepalived)
    exec keepalived --dont-fork --log-console --vrrp --use-file "$dir/keepalived.conf" \
        --pid "$dir/keepalived.pid" --vrrp_pid "$dir/vrrp.pid"
    ;;
conntrackd) exec conntrackd -C "$dir/conntrackd.conf" ;;
ucarp)
    exec ucarp --interface=eth0 --vhid=1 --pass=failover --advbase="$interval" --srcip="$own" \
        --addr="$vip" --advskew=$((rank * 100)) $([ "$rank" = 1 ] || echo --preempt) \
        --upscript="$dir/add.sh" --downscript="$dir/del.sh"
    ;;
block)
    exec nft 'table ip block { chain in { type filter hook input priority 0; ip protocol vrrp drop; }; }'
    ;;
unblock) exec nft 'table ip block {}; delete table ip block' ;;
esac

# Remove what a killed router has left behind.
rm -f keepalived.pid vrrp.pid conntrackd.lock conntrackd.ctl
for address in "$vip" "$gateway"; do
    ip address del "$address/32" dev eth0 2>/dev/null || :
done

for verb in add del; do
    printf '#!/bin/sh\nip address %s %s/32 dev eth0\n' $verb "$vip" >$verb.sh
    chmod 700 $verb.sh
done

# Intervals below a second need VRRPv3. The priorities are high, because a backup waits longer the
# further its priority is below 256 (RFC 5798 §6.1).
cat >keepalived.conf <<END
global_defs {
  router_id $own
  vrrp_version $([ "$interval" = 1 ] && echo 2 || echo 3)
  enable_script_security
  script_user root
  $(! $realtime || printf 'vrrp_rt_priority 50\n  vrrp_no_swap')
}
vrrp_instance vip {
  state $([ "$rank" = 0 ] && echo MASTER || echo BACKUP)
  interface eth0
  virtual_router_id 51
  priority $((200 - rank * 10))
  advert_int $interval
  down_timer_adverts $lost
  virtual_ipaddress {
    $vip/32 dev eth0
    $(! $forwards || echo "$gateway/32 dev eth0")
  }
  $(! $forwards || for state in master backup fault; do echo "notify_$state \"$dir/notify.sh $state\""; done)
}
END
$forwards || exit 0

# The steps of primary-backup.sh, which comes with conntrackd.
cat >notify.sh <<END
#!/bin/sh
c='conntrackd -C $dir/conntrackd.conf'
case \$1 in
master) \$c -c; \$c -f; \$c -R; \$c -B ;;
backup) \$c -t; \$c -n ;;
fault) \$c -t ;;
esac
END
chmod 700 notify.sh

# Reliable replication (FTFW) of TCP connections over UDP.
cat >conntrackd.conf <<END
Sync {
  Mode FTFW {
    DisableExternalCache Off
  }
  UDP {
    IPv4_address $own
    IPv4_Destination_Address $other
    Port 3780
    Interface eth0
    SndSocketBuffer 1249280
    RcvSocketBuffer 1249280
    Checksum on
  }
}
General {
  Systemd Off
  HashSize 32768
  HashLimit 131072
  LogFile $dir/conntrackd-own.log
  Syslog Off
  LockFile $dir/conntrackd.lock
  UNIX {
    Path $dir/conntrackd.ctl
  }
  NetlinkBufferSize 2097152
  NetlinkBufferSizeMaxGrowth 8388608
  Filter From Kernelspace {
    Protocol Accept {
      TCP
    }
    Address Ignore {
      IPv4_address 127.0.0.1
      IPv4_address $own
      IPv4_address $other
    }
  }
}
END

# Round-robin DNAT that never picks up a connection in the middle.
nft -f - <<END
flush ruleset
table ip balance {
  chain pre {
    type nat hook prerouting priority -100
    ip daddr $vip tcp dport $port dnat to numgen inc mod 3 map { $servers }
  }
  chain guard {
    type filter hook prerouting priority -90
    ct state invalid drop
  }
}
END
sysctl -q net.ipv4.ip_forward=1 net.netfilter.nf_conntrack_tcp_loose=0 \
    net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0
conntrack -F 2>/dev/null
