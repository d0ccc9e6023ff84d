# Configures a lab machine as a mail server, without starting it. Arguments: NAME PROTOCOLS.
# The tutorial explains each line of the files (docs/tutorial/clustered-mail-server.md).
name=$1 protocols=$2
mkdir -p /etc/postfix /etc/dovecot
echo mail.my.org > /etc/mailname
for user in somebody idle $(seq -f u%g 20); do
    echo "$user@mail.my.org $user/Maildir/" >&3
    echo "$user:{PLAIN}secret" >&4
done 3> /etc/postfix/vmailbox 4> /etc/dovecot/users

cat > /etc/postfix/main.cf <<END
compatibility_level = 3.6
myhostname = $name.my.org
mydomain = my.org
myorigin = mail.my.org
inet_protocols = ipv4
mynetworks = 127.0.0.0/8 10.1.0.0/24

# Mail for the cluster: mailboxes on the shared storage.
mydestination = localhost
virtual_mailbox_domains = mail.my.org
virtual_mailbox_base = /var/mail
virtual_mailbox_maps = texthash:/etc/postfix/vmailbox
virtual_uid_maps = static:5000
virtual_gid_maps = static:5000
virtual_mailbox_limit = 0

# Mail for the rest of my.org is passed on, and so is mail of its own hosts.
relay_domains = my.org
relay_transport = relay:[serv4.my.org]
smtpd_relay_restrictions = permit_mynetworks, reject_unauth_destination

# No DNS: hosts are in /etc/hosts, and what would leave my.org comes back.
smtp_dns_support_level = disabled
smtp_host_lookup = native
smtpd_peername_lookup = no
default_transport = error:5.4.4 mail does not leave my.org

alias_maps =
local_recipient_maps =
biff = no
maillog_file = /var/log/postfix.log
END

cat > /etc/dovecot/dovecot.conf <<END
protocols = $protocols
listen = *
login_greeting = $name.my.org ready
log_path = /var/log/dovecot.log
ssl = no
disable_plaintext_auth = no

# Mailboxes on the shared storage, which other servers change at the same time.
mail_location = maildir:/var/mail/%n/Maildir:INDEX=MEMORY
mail_uid = 5000
mail_gid = 5000
first_valid_uid = 5000
mmap_disable = yes
mail_fsync = always
mail_nfs_storage = yes
lock_method = dotlock
mailbox_idle_check_interval = 5 secs

# The ATMs connect every few seconds: a process for each connection would be dear.
service imap-login {
  service_count = 0
  process_min_avail = 1
}
service pop3-login {
  service_count = 0
  process_min_avail = 1
}

passdb {
  driver = passwd-file
  args = username_format=%n /etc/dovecot/users
}
userdb {
  driver = static
  args = uid=5000 gid=5000 home=/var/mail/%n
}
namespace inbox {
  inbox = yes
  separator = /
}
END

[ -e /etc/postfix/master.cf ] || cp /usr/share/postfix/master.cf.dist /etc/postfix/master.cf
# Backdate the files, or postfix waits two seconds for them to settle.
touch -d '1 hour ago' /etc/postfix/*
