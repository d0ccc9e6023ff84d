<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>ATM load balancer</short>
  <description>The Peer port, for other ATMs, servers and atmctl</description>
  <port protocol="tcp" port="7410"/>
</service>
