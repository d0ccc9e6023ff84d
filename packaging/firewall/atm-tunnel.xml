<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>ATM tunnel</short>
  <description>The IPv4 and IPv6 packets that ATMs send to a server in a tunnel</description>
  <protocol value="4"/>
  <protocol value="41"/>
</service>
