//! Tells credentials from ordinary settings among the caller's variables.

/// Words of a name that mean a credential, also at the end of a longer word such as `PGPASSWORD`.
const SECRET: &str = "PASSWORD PASSWORDS PASSWD PASSPHRASE SECRET SECRETS CREDENTIAL CREDENTIALS TOKEN APIKEY \
    ACCESSKEY SECRETKEY PRIVATEKEY AUTHKEY AUTHORIZATION SSHPASS DBPASS PGPASS STOREPASS KEYPASS";
/// Those that mean one only as a whole word, and not as a name's first word.
const SHORT_SECRET: &str = "PASS PWD PW PSW PSK PAT AUTH CREDS JWT WEBHOOK";
/// The last word of a name that only says where a credential is, or how it is used.
const SETTING: &str = "FILE PATH DIR FOLDER HOME CMD COMMAND HELPER PROVIDER BACKEND STORE SOCK SOCKET HOST PORT \
    ENDPOINT USER USERNAME NAME ID TYPE MODE METHOD FORMAT PREFIX HEADER LENGTH LEN SIZE LIMIT COUNT BUDGET RATE \
    TTL TIMEOUT EXPIRY EXPIRES LIFETIME ENABLED DISABLED REQUIRED";
/// Last words that do the same, unless the address itself is the secret.
const ADDRESS: &str = "URL URI";
/// The first word of a name that holds a number or a switch.
const MEASURE: &str = "MAX MIN NUM USE ENABLE DISABLE SKIP";
/// The word before `KEY`, `TOKEN` or `PASS` that makes it an ordinary noun.
const ORDINARY: &str = "CACHE SORT PRIMARY FOREIGN PARTITION SHARD ROUTING IDEMPOTENCY LOOKUP GROUP JOIN INDEX \
    OBJECT PROJECT PUBLIC PUB PREFIX LEADER BOS EOS PAD UNK SEP MASK STOP FIRST SECOND PROXY";
/// The word before `KEY` that makes it a credential, however short it is.
const SECRET_KEY: &str = "API ACCESS PRIVATE SECRET SIGNING ENCRYPTION MASTER LICENSE LICENCE AUTH DEPLOY APP \
    SESSION SSH CLIENT ACCOUNT ADMIN JWT";
/// A shorter value of any other `KEY` is a setting.
const MIN_KEY_LENGTH: usize = 12;
/// A user name of this length in a URL is a token.
const MIN_TOKEN_LENGTH: usize = 20;

fn is_in(list: &str, word: &str) -> bool {
    list.split(' ').any(|it| it == word)
}

/// Whether a variable looks like a credential, by its name or by its value.
pub(super) fn is_secret(name: &str, value: &str) -> bool {
    let is_switch = ["", "true", "false"].iter().any(|it| value.eq_ignore_ascii_case(it));
    !is_switch && (names_secret(name, value) || has_password(value))
}

fn names_secret(name: &str, value: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let words = name.split(|it: char| !it.is_ascii_alphabetic()).filter(|it| !it.is_empty());
    let words = Vec::from_iter(words);
    let (Some(first), Some(last)) = (words.first(), words.last()) else { return false };
    let is_setting = is_in(SETTING, last) && !name.ends_with("SECRET_ID")
        || is_in(ADDRESS, last) && !name.contains("SECRET") && !name.contains("WEBHOOK")
        || is_in(MEASURE, first) && value.len() < MIN_KEY_LENGTH;
    let is_credential = |(index, word): (usize, &&str)| {
        let before = index.checked_sub(1).map_or("", |it| words[it]);
        match *word {
            "PASS" if before == "PROXY" => !value.contains("://"),
            "KEY" | "TOKEN" | "PASS" if is_in(ORDINARY, before) && before != "PROXY" => false,
            "KEY" => is_in(SECRET_KEY, before) || value.len() >= MIN_KEY_LENGTH,
            "KEYS" | "TOKENS" => is_in(SECRET_KEY, before) && value.parse::<u32>().is_err(),
            _ if is_in(SHORT_SECRET, word) => index > 0 || words.len() == 1,
            _ => SECRET.split(' ').any(|it| word.ends_with(it)),
        }
    };
    !is_setting && words.iter().enumerate().any(is_credential)
}

/// Whether a value holds a URL with a password or token, a connection string with one, or a private key.
fn has_password(value: &str) -> bool {
    let has_login = |rest: &str| {
        let word = rest.split(char::is_whitespace).next().unwrap_or_default();
        let Some((login, _)) = word.split_once('@') else { return false };
        match login.split_once(':') {
            // A password may have a slash, but a port before a path is none.
            Some((user, password)) => {
                let is_port =
                    password.split_once('/').is_some_and(|it| it.0.parse::<u16>().is_ok());
                !user.contains('/') && !password.is_empty() && !is_port
            }
            None => !login.contains('/') && login.len() >= MIN_TOKEN_LENGTH,
        }
    };
    // `NAME=VALUE`, `NAME = VALUE`, `"NAME": "VALUE"` and `--NAME VALUE`.
    let is_assignment = |(at, separator): (usize, &str)| {
        let is_filler = |it: char| it == ' ' || it == '"';
        let (before, after) = (&value[..at], value[at + 1..].trim_start_matches(is_filler));
        let name = before
            .trim_end_matches(is_filler)
            .rsplit(['?', '&', ';', ' ', '"'])
            .next()
            .unwrap_or_default();
        let name = name.to_ascii_uppercase();
        let is_password = name == "PWD" || SECRET.split(' ').any(|it| name.ends_with(it));
        let assigns = separator == "="
            || if separator == ":" { before.ends_with('"') } else { name.starts_with("--") };
        assigns
            && after.starts_with(|it| !"&;-".contains(it))
            && (is_password || name.ends_with("API_KEY") || name == "ACCOUNTKEY")
    };
    // The forms of Go's MySQL driver and of Oracle.
    let has_bare_login = value.split_once('@').is_some_and(|(login, address)| {
        login.contains(':') && (address.starts_with("tcp(") || address.starts_with("unix("))
            || login.starts_with("jdbc:oracle:") && login.contains('/')
    });
    value.split("://").skip(1).any(has_login)
        || has_bare_login
        || value.match_indices(['=', ':', ' ']).any(is_assignment)
        || value.starts_with("Bearer ")
        || value.contains("PRIVATE KEY-----")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(assignments: &str, expected: bool) {
        for (name, value) in assignments.split_whitespace().filter_map(|it| it.split_once('=')) {
            assert_eq!(is_secret(name, value), expected, "{name}={value}");
        }
    }

    #[test]
    fn ordinary_settings_pass() {
        check(
            "MAX_TOKENS=100 MAX_NEW_TOKENS=5 TOKENIZERS_PARALLELISM=false TOKEN_LIMIT=4096 EOS_TOKEN=</s> CACHE_KEY=v2 \
            CACHE_KEY=linux-x86-0123456789abcdef SORT_KEY=name BUILD_KEY=7 KEYBOARD=us SSH_KEY_PATH=/k BYPASS=1 \
            COMPASS=north PASS_THROUGH=1 PASSWORD_MIN_LENGTH=8 DB_PASSWORD_FILE=/run/secrets/db USE_AUTH=1 AUTHOR=me \
            GIT_AUTHOR_NAME=me SECRETARY=ann TOKEN_URL=https://id.example/token MONKEY=1 PATH=/bin PUBLIC_KEY=ssh-rsa-AAAAB3 \
            DATABASE_URL=postgres://app@db/app REPO=ssh://git@example.org:22/a PAGE=https://example.org:8443/@me \
            PROXY_PASS=http://backend CFLAGS=-DKEY=1 FOLDERS=/opt/secret:/bin JWT_ISSUER=me WEBHOOK_PORT=80",
            false,
        );
        assert!(
            !is_secret("GREETING", "the secret is out") && !is_secret("FLAGS", "--no-password -v")
        );
    }

    #[test]
    fn credentials_are_recognised_by_name_or_value() {
        check(
            "DB_PASS=x PGPASSWORD=x MYSQL_PWD=x SSHPASS=x REDISCLI_AUTH=x GITHUB_TOKEN=x GH_PAT=x TOKEN=x PASS=x \
            AWS_SECRET_ACCESS_KEY=x OPENAI_API_KEY=x STRIPE_KEY=sk_0123456789abcdef SECRET_KEY_BASE=x PASSWORD2=x \
            npm_config__authToken=x TF_TOKEN_app_example_io=x API_KEYS=a,b VAULT_SECRET_ID=x PROXY_PASS=x \
            DATABASE_URL=postgres://app:x@db/app CACHE=redis://:x@cache AMQP=amqp://app:a/b@mq https_proxy=http://me:x@p:80 \
            REPO=https://0123456789abcdef0123@example.org/a JDBC=jdbc:mysql://db/app?user=a&password=x DSN=Server=db;Pwd=x \
            JAVA_OPTS=-Ddb.password=x DSN=u:p@tcp(db:3306)/app DB=jdbc:oracle:thin:scott/tiger@db:1521/x JWT=x \
            SLACK_WEBHOOK_URL=https://example.org/a/b CONFIG={\"password\":\"x\"}",
            true,
        );
        for value in [
            "-----BEGIN RSA PRIVATE KEY-----",
            "host=db password = x",
            "-v --password x",
            "Bearer x",
        ] {
            assert!(is_secret("OPTIONS", value), "{value}");
        }
    }
}
