<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>ATM web console</short>
  <description>The web console and the JSON API</description>
  <port protocol="tcp" port="910"/>
</service>
